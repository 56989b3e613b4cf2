// Package cni implements the CNI protocol for a plugin: it reads the environment
// and the standard input, prints a result or an error, and executes IPAM plugins
// of other projects. It knows nothing about networks or addresses.
//
// It uses the skeleton of containernetworking/cni, and adds:
//
//   - If CNI_NETNS is the plugin's own namespace, ADD and CHECK fail before anything
//     is changed.
//   - DEL and GC continue without CNI_NETNS in that case. They ignore invalid CNI_ARGS, and an
//     invalid configuration.
//   - Every error has a code.
//   - If the result of an ADD cannot be printed, the attachment is deleted.
package cni

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"runtime"
	"runtime/debug"
	"strings"
	"syscall"
	"time"
	"unicode/utf8"

	"github.com/containernetworking/cni/pkg/skel"
	"github.com/containernetworking/cni/pkg/types"
	current "github.com/containernetworking/cni/pkg/types/100"
	"github.com/containernetworking/cni/pkg/version"
)

// deadline limits the time of one call. A plugin that waited for ever would keep
// the container's namespace locked, even if the runtime has given up.
const deadline = 60 * time.Second

// Request is one call of a plugin.
type Request struct {
	// ContainerID, Netns (a path) and IfName are from the environment. Netns may be
	// empty for DEL, and all three for GC and STATUS.
	ContainerID string
	Netns       string
	IfName      string
	// Args is CNI_ARGS, parsed.
	Args Args
	// Path is CNI_PATH: the folders in which plugins are found.
	Path string
	// Stdin is the network configuration, one JSON object.
	Stdin []byte
}

// Plugin has the name of a plugin and a function for each CNI command. C is its
// configuration. All fields are required.
type Plugin[C any] struct {
	// Name is printed, with the version, if CNI_COMMAND is not set.
	Name string
	// Load reads and checks the configuration. With an error it returns what it could
	// read: DEL and GC also have to work with a configuration that has become invalid.
	Load func(stdin []byte) (C, error)

	Add                    func(context.Context, *Request, C) (*current.Result, error)
	Del, Check, GC, Status func(context.Context, *Request, C) error
}

// Main runs the function for CNI_COMMAND and returns the exit status of the
// process.
func (p Plugin[C]) Main() int {
	ctx, cancel := context.WithTimeout(context.Background(), deadline)
	defer cancel()
	about := "CNI plugin " + p.Name
	if os.Getenv("CNI_COMMAND") == "" {
		about += " " + buildVersion()
	}
	growStack(false)
	if e := skel.PluginMainFuncsWithError(p.funcs(ctx), version.All, about); e != nil {
		if err := e.Print(); err != nil {
			fmt.Fprintln(os.Stderr, err)
		}
		return 1
	}
	return 0
}

// growStack grows this goroutine's stack once, while it is almost empty.
// Otherwise the Go runtime would grow it several times during the call, and copy
// its contents each time. The array only makes the frame large: to clear it would
// cost a page fault for each 4 KiB.
//
//go:noinline
func growStack(use bool) {
	if use {
		var big [32 << 10]byte
		runtime.KeepAlive(&big)
	}
}

// buildVersion returns the version of the module that the Go tool has written
// into the binary.
func buildVersion() string {
	if info, ok := debug.ReadBuildInfo(); ok {
		return info.Main.Version
	}
	return "of unknown version"
}

func (p Plugin[C]) funcs(ctx context.Context) skel.CNIFuncs {
	// lenient: the call ignores errors of the request and the configuration.
	call := func(f func(context.Context, *Request, C) error, lenient bool) func(*skel.CmdArgs) error {
		return func(a *skel.CmdArgs) error {
			r, err := newRequest(a)
			conf, confErr := p.Load(r.Stdin)
			if err = cmp.Or(err, confErr); err == nil || lenient {
				err = f(ctx, r, conf)
			}
			return toCNI(err)
		}
	}
	return skel.CNIFuncs{
		Add: call(p.add, false), Check: call(p.Check, false), Status: call(p.Status, false),
		Del: call(p.Del, true), GC: call(p.GC, true),
	}
}

// add prints the result itself, so that it can delete the attachment if that
// fails: the requested version may be unable to express the result, or the reader
// may have closed the pipe.
func (p Plugin[C]) add(ctx context.Context, r *Request, conf C) error {
	res, err := p.Add(ctx, r, conf)
	if err != nil {
		return err
	}
	var version struct {
		CNIVersion string `json:"cniVersion"`
	}
	if err := json.Unmarshal(r.Stdin, &version); err != nil {
		return err
	}
	if err := printResult(output{}, res, version.CNIVersion); err != nil {
		return errors.Join(err, p.Del(ctx, r, conf))
	}
	return nil
}

// newRequest returns the request without what is invalid, and the first error.
func newRequest(a *skel.CmdArgs) (*Request, error) {
	args, err := ParseArgs(a.Args)
	r := &Request{ContainerID: a.ContainerID, Netns: a.Netns, IfName: a.IfName, Args: args, Path: a.Path, Stdin: a.StdinData}
	if !utf8.ValidString(a.IfName) { // a result is JSON, and could not name the interface
		err = Errorf(types.ErrInvalidEnvironmentVariables, "CNI_IFNAME: %q is not UTF-8", a.IfName)
	}
	if o := a.NetnsOverride; a.Netns == "" || o == "1" || strings.EqualFold(o, "true") {
		return r, err
	}
	// The skeleton compares the namespaces only after the call, which may have changed
	// the wrong one by then.
	a.NetnsOverride = "1"
	same, statErr := isOwnNetns(a.Netns)
	if same {
		statErr = Errorf(types.ErrInvalidEnvironmentVariables, "CNI_NETNS: %q is the namespace that the plugin itself runs in", a.Netns)
	}
	if statErr != nil {
		r.Netns = "" // a DEL finds the namespace of the container in the ledger
	}
	return r, cmp.Or(err, statErr)
}

// isOwnNetns reports whether path leads to the network namespace of this process.
// It returns false if the path does not exist.
func isOwnNetns(path string) (bool, error) {
	var there, here syscall.Stat_t
	if syscall.Stat(path, &there) != nil {
		return false, nil
	}
	if err := syscall.Stat("/proc/self/ns/net", &here); err != nil {
		return false, fmt.Errorf("own network namespace: %w", err)
	}
	return there.Dev == here.Dev && there.Ino == here.Ino, nil
}
