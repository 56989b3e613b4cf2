package cni

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/containernetworking/cni/pkg/types"
	current "github.com/containernetworking/cni/pkg/types/100"
	"github.com/containernetworking/cni/pkg/types/create"
)

// DelegatedPlugin is an IPAM plugin of another project. It is looked up in CNI_PATH, and
// gets the environment of this process and the whole network configuration.
//
// pkg/invoke of containernetworking/cni does the same, but links OpenTelemetry
// since v1.3.1, which adds 5 ms to each start.
type DelegatedPlugin struct {
	Type string
	Conf []byte
}

// Add executes ADD and returns its result.
func (f DelegatedPlugin) Add(ctx context.Context) (*current.Result, error) {
	out, err := f.run(ctx, "ADD")
	if err != nil {
		return nil, err
	}
	res, err := f.result(out)
	if err != nil {
		return nil, f.wrap("ADD", err)
	}
	return res, nil
}

// Del executes DEL.
func (f DelegatedPlugin) Del(ctx context.Context) error { return f.runOnly(ctx, "DEL") }

// Check executes CHECK.
func (f DelegatedPlugin) Check(ctx context.Context) error { return f.runOnly(ctx, "CHECK") }

// GC executes GC.
func (f DelegatedPlugin) GC(ctx context.Context) error { return f.runOnly(ctx, "GC") }

// Status executes STATUS.
func (f DelegatedPlugin) Status(ctx context.Context) error { return f.runOnly(ctx, "STATUS") }

func (f DelegatedPlugin) runOnly(ctx context.Context, verb string) error {
	_, err := f.run(ctx, verb)
	return err
}

// run executes the plugin and returns what it prints. The error wraps the
// types.Error that the plugin reports, if it reports one.
func (f DelegatedPlugin) run(ctx context.Context, verb string) ([]byte, error) {
	path, err := findPlugin(f.Type, os.Getenv("CNI_PATH"))
	if err != nil {
		return nil, f.wrap(verb, err)
	}
	out, err := execute(ctx, path, f.Conf, "CNI_COMMAND="+verb)
	if err == nil {
		return out, nil
	}
	if ctx.Err() != nil && !errors.As(err, new(*types.Error)) {
		return nil, f.wrap(verb, Errorf(types.ErrTryAgainLater, "timed out; with ipam type dhcp, check that a DHCP server answers on this network; a server on this host gets the requests only with \"guard\": true; for ipvlan, the server always has to reply by broadcast (dnsmasq: dhcp-broadcast)"))
	}
	return nil, f.wrap(verb, err)
}

// execute executes a plugin with the environment of this process and env, and returns what it prints. The error is the
// *types.Error that the plugin reports, if it reports one.
func execute(ctx context.Context, path string, conf []byte, env ...string) (_ []byte, err error) {
	var stdout, stderr bytes.Buffer
	for try := 1; ; try++ {
		cmd := exec.CommandContext(ctx, path)
		cmd.Env = append(os.Environ(), env...)
		cmd.WaitDelay = time.Second // a process that the plugin has started may keep its output open
		cmd.Stdin, cmd.Stdout, cmd.Stderr = bytes.NewReader(conf), &stdout, &stderr
		if err = cmd.Run(); errors.Is(err, exec.ErrWaitDelay) {
			err = nil // the plugin itself has succeeded
		}
		if try == 5 || !errors.Is(err, syscall.ETXTBSY) { // else an installer is writing the binary
			break
		}
		select {
		case <-ctx.Done():
		case <-time.After(time.Second):
		}
	}
	if err == nil {
		_, _ = stderr.WriteTo(os.Stderr) // the plugin's log
		return stdout.Bytes(), nil
	}
	reported := &types.Error{}
	if json.Unmarshal(stdout.Bytes(), reported) == nil && reported.Code != 0 {
		return nil, reported
	}
	return nil, fmt.Errorf("%w: %s", err, bytes.TrimSpace(append(stdout.Bytes(), stderr.Bytes()...)))
}

// findPlugin returns the path of a plugin's binary. folders has the form of CNI_PATH.
func findPlugin(name, folders string) (string, error) {
	if strings.ContainsRune(name, filepath.Separator) {
		return "", errors.New("invalid plugin name: it is a path")
	}
	for _, folder := range filepath.SplitList(folders) {
		path := filepath.Join(folder, name)
		if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
			return path, nil
		}
	}
	return "", fmt.Errorf("no such plugin in CNI_PATH, %q", folders)
}

// result decodes the output of an ADD, of any version of the specification.
func (f DelegatedPlugin) result(out []byte) (*current.Result, error) {
	cniVersion, err := create.DecodeVersion(f.Conf)
	if err != nil {
		return nil, err
	}
	if out, err = withVersion(out, cniVersion); err != nil {
		return nil, err
	}
	res, err := create.CreateFromBytes(out)
	if err != nil {
		return nil, err
	}
	return current.NewResultFromResult(res)
}

func (f DelegatedPlugin) wrap(verb string, err error) error {
	return fmt.Errorf("ipam %q: %s: %w", f.Type, verb, err)
}
