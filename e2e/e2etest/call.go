package e2etest

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/containernetworking/cni/libcni"
	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
)

// Error codes of the CNI specification and of this project, as the reference pages of the plugins list them.
const (
	CodeVersion     = 1
	CodeUnsupported = 2
	CodeEnvironment = 4
	CodeIO          = 5
	CodeDecode      = 6
	CodeConfig      = 7
	CodeTryAgain    = 11
	CodeStatus      = 50
	CodeParent      = 100
	CodeLink        = 101
	CodeTaken       = 102
	CodeConflict    = 103
	CodeLedger      = 104
	CodeCheck       = 105
)

// Call runs a plugin without libcni, for input that libcni cannot produce. Empty fields
// are left out of the environment.
type Call struct {
	Verb    string // CNI_COMMAND
	Plugin  string // default macvlan
	Runtime *libcni.RuntimeConf
	// Through is the command line of a program that runs the plugin as its child.
	Through []string
	// RunDir replaces the run directory of the host.
	RunDir string
}

// Command returns the plugin's process, ready to start on the host.
func (c Call) Command(t *testing.T, h *lab.Host, conf string) *exec.Cmd {
	t.Helper()
	if c.Plugin == "" {
		c.Plugin = "macvlan"
	}
	argv := append(c.Through, filepath.Join(Ours, c.Plugin))
	cmd := exec.CommandContext(t.Context(), argv[0], argv[1:]...)
	cmd.Stdin = strings.NewReader(conf)
	cmd.Env = append(os.Environ(), "CNI_COMMAND="+c.Verb, "CNI_PATH="+Ours+":"+Reference)
	cmd.Env = append(cmd.Env, h.DirEnv()...)
	if c.RunDir != "" {
		cmd.Env = append(cmd.Env, ipam.RunDirEnv+"="+c.RunDir)
	}
	if c.Runtime != nil {
		var args []string
		for _, a := range c.Runtime.Args {
			args = append(args, a[0]+"="+a[1])
		}
		cmd.Env = append(cmd.Env, "CNI_CONTAINERID="+c.Runtime.ContainerID, "CNI_NETNS="+c.Runtime.NetNS,
			"CNI_IFNAME="+c.Runtime.IfName, "CNI_ARGS="+strings.Join(args, ";"))
	}
	return cmd
}

// Run returns what the plugin prints, or the CNI error that it prints.
func (c Call) Run(t *testing.T, h *lab.Host, conf string) (stdout []byte, err error) {
	t.Helper()
	cmd := c.Command(t, h, conf)
	var out, complaint bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &complaint
	failed := h.Do(cmd.Run)
	if failed == nil {
		return out.Bytes(), nil
	}
	// A plugin prints one JSON document to stdout and nothing else.
	failure := &types.Error{}
	if err := json.Unmarshal(out.Bytes(), failure); err != nil || complaint.Len() > 0 {
		t.Errorf("%s: %v; standard output %.500q (%v), standard error %.500q", c.Verb, failed, out.Bytes(), err, complaint.Bytes())
	}
	return out.Bytes(), failure
}

// WantError checks that err has the code and that its message contains all texts.
func WantError(t *testing.T, err error, code uint, texts ...string) {
	t.Helper()
	var failure *types.Error
	if !errors.As(err, &failure) {
		t.Errorf("error is %v, want one with code %d", err, code)
		return
	}
	if failure.Code != code {
		t.Errorf("code is %d, want %d: %v", failure.Code, code, err)
	}
	for _, text := range texts {
		if !strings.Contains(failure.Msg+failure.Details, text) {
			t.Errorf("error %q does not contain %q", failure, text)
		}
	}
}

// WantOK reports an error of the step what, and lets the test go on.
func WantOK(t *testing.T, what string, err error) {
	t.Helper()
	if err != nil {
		t.Errorf("%s: %v", what, err)
	}
}

// WantErrorText checks that err contains the text.
func WantErrorText(t *testing.T, what string, err error, errText string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), errText) {
		t.Errorf("%s: %v, want an error with %q", what, err, errText)
	}
}

// CallWith runs ADD or DEL through libcni with the plugins in bin and one more
// environment variable. It returns the addresses of an ADD.
func CallWith(ctx context.Context, h *lab.Host, bin, env, verb, conf string, rt *libcni.RuntimeConf) ([]netip.Addr, error) {
	cni := h.CNI(bin, Reference)
	cni.Env = []string{env}
	if verb == "DEL" {
		return nil, cni.Del(ctx, conf, rt)
	}
	result, err := cni.Add(ctx, conf, rt)
	if err != nil {
		return nil, err
	}
	var addrs []netip.Addr
	for _, ip := range result.IPs {
		addr, _ := netip.AddrFromSlice(ip.Address.IP)
		addrs = append(addrs, addr.Unmap())
	}
	return addrs, nil
}
