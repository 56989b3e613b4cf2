package e2e_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"maps"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/containernetworking/cni/libcni"
	"github.com/containernetworking/cni/pkg/types"
	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
)

// Error codes of the CNI specification and of this project, as the reference pages of the plugins list them.
const (
	codeVersion     = 1
	codeUnsupported = 2
	codeEnvironment = 4
	codeIO          = 5
	codeDecode      = 6
	codeConfig      = 7
	codeTryAgain    = 11
	codeStatus      = 50
	codeParent      = 100
	codeLink        = 101
	codeTaken       = 102
	codeConflict    = 103
	codeLedger      = 104
	codeCheck       = 105
)

// oneHost returns a host h1 on its own switch.
func oneHost(t *testing.T) *lab.Host {
	t.Helper()
	h, err := lab.Test(t).AddHost(t.Context(), "h1",
		netip.MustParsePrefix("192.0.2.1/24"), netip.MustParsePrefix("2001:db8::1/64"))
	if err != nil {
		t.Fatal(err)
	}
	makeLedger(t, h)
	return h
}

// call runs a plugin without libcni, for input that libcni cannot produce. Empty fields
// are left out of the environment.
type call struct {
	verb   string // CNI_COMMAND
	plugin string // default macvlan
	rt     *libcni.RuntimeConf
	// through is the command line of a program that runs the plugin as its child.
	through []string
}

// command returns the plugin's process, ready to start on the host.
func (c call) command(t *testing.T, conf string) *exec.Cmd {
	t.Helper()
	if c.plugin == "" {
		c.plugin = "macvlan"
	}
	argv := append(c.through, filepath.Join(ours, c.plugin))
	cmd := exec.CommandContext(t.Context(), argv[0], argv[1:]...)
	cmd.Stdin = strings.NewReader(conf)
	cmd.Env = append(os.Environ(), "CNI_COMMAND="+c.verb, "CNI_PATH="+ours+":"+reference)
	if c.rt != nil {
		var args []string
		for _, a := range c.rt.Args {
			args = append(args, a[0]+"="+a[1])
		}
		cmd.Env = append(cmd.Env, "CNI_CONTAINERID="+c.rt.ContainerID, "CNI_NETNS="+c.rt.NetNS,
			"CNI_IFNAME="+c.rt.IfName, "CNI_ARGS="+strings.Join(args, ";"))
	}
	return cmd
}

// run returns what the plugin prints, or the CNI error that it prints.
func (c call) run(t *testing.T, h *lab.Host, conf string) (stdout []byte, err error) {
	t.Helper()
	cmd := c.command(t, conf)
	var out, complaint bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &complaint
	failed := h.Do(cmd.Run)
	if failed == nil {
		return out.Bytes(), nil
	}
	// A plugin prints one JSON document to stdout and nothing else.
	failure := &types.Error{}
	if err := json.Unmarshal(out.Bytes(), failure); err != nil || complaint.Len() > 0 {
		t.Errorf("%s: %v; standard output %.500q (%v), standard error %.500q", c.verb, failed, out.Bytes(), err, complaint.Bytes())
	}
	return out.Bytes(), failure
}

// placed is lan for a call, with the host's directories, which lab.CNI adds otherwise.
func placed(t *testing.T, h *lab.Host, more keys) string {
	t.Helper()
	all := keys{"dataDir": h.DataDir, "runDir": h.RunDir}
	maps.Copy(all, more)
	return lan(t, h, all)
}

// mustDo runs a program in the namespace.
func mustDo(t *testing.T, n *lab.Namespace, argv ...string) string {
	t.Helper()
	out, err := n.Exec(t.Context(), argv...)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// wantError checks that err has the code and that its message contains all texts.
func wantError(t *testing.T, err error, code uint, texts ...string) {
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

func wantOK(t *testing.T, what string, err error) {
	t.Helper()
	if err != nil {
		t.Errorf("%s: %v", what, err)
	}
}

// books is the content of the host's ledger, empty if there is no ledger.
type books struct {
	Addresses   []ipam.AddressRecord
	Attachments []ipam.AttachmentRecord
}

// machine is the inode of the network namespace in which this process starts. See
// makeLedger.
var machine = ledger.NetnsRefAt("/proc/self/ns/net").Inode

func readBooks(t *testing.T, h *lab.Host) (b books) {
	t.Helper()
	l := ledgerOf(h)
	if !l.Exists() {
		return b
	}
	var err1, err2 error
	b.Addresses, err1 = l.Addresses(t.Context())
	b.Attachments, err2 = l.Attachments(t.Context(), "")
	if err := errors.Join(err1, err2); err != nil {
		t.Fatal(err)
	}
	b.Attachments = slices.DeleteFunc(b.Attachments, func(r ipam.AttachmentRecord) bool {
		if r.Netns.Inode != machine {
			return false
		}
		b.Addresses = slices.DeleteFunc(b.Addresses, func(a ipam.AddressRecord) bool { return a.Attachment == r.Attachment })
		return true
	})
	return b
}

// ledgerOf opens the host's ledger.
func ledgerOf(h *lab.Host, found ...ipam.DiscoveredAttachment) *ledger.Ledger {
	return ledger.New(ledger.Options{RunDir: h.RunDir, AuditLog: filepath.Join(h.DataDir, "audit.jsonl"),
		Discover: func() ([]ipam.DiscoveredAttachment, error) { return found, nil }})
}

// makeLedger creates the host's ledger as if these attachments had been found in the
// kernel, or an empty one as after a boot. A plugin on a lab host would find more: it
// sees the machine's own namespace and takes it for a container, because its device is on
// no other host.
func makeLedger(t *testing.T, h *lab.Host, found ...ipam.DiscoveredAttachment) {
	t.Helper()
	if err := os.RemoveAll(filepath.Join(h.RunDir, "ledger.db")); err != nil {
		t.Fatal(err)
	}
	if _, err := ledgerOf(h, found...).Pools(t.Context()); err != nil {
		t.Fatal(err)
	}
}

// held returns the allocated addresses by container ID.
func (b books) held() map[string][]string {
	held := map[string][]string{}
	for _, r := range b.Addresses {
		if r.State == ipam.Allocated {
			held[r.Attachment.ContainerID] = append(held[r.Attachment.ContainerID], r.Address.Addr().String())
		}
	}
	return held
}

// wantNothingHeld checks that the ledger has no attachment and no address except those in
// cooldown.
func wantNothingHeld(t *testing.T, h *lab.Host) {
	t.Helper()
	b := readBooks(t, h)
	if held := b.held(); len(held) > 0 || len(b.Attachments) > 0 {
		t.Errorf("the ledger still has addresses %v, attachments %+v", held, b.Attachments)
	}
}

// state is everything that a call may change.
type state struct {
	Links map[string][]lab.Link // by namespace
	Books books
}

func stateOf(t *testing.T, h *lab.Host, containers ...*lab.Namespace) state {
	t.Helper()
	s := state{Links: map[string][]lab.Link{}, Books: readBooks(t, h)}
	for _, n := range append(containers, h.Namespace) {
		links, err := n.Links()
		if err != nil {
			t.Fatal(err)
		}
		s.Links[n.ID] = links
	}
	return s
}

// wantState checks that nothing changed.
func wantState(t *testing.T, want, got state) {
	t.Helper()
	if diff := cmp.Diff(want, got, cmpopts.EquateEmpty(), cmpopts.EquateComparable(netip.Addr{}, netip.Prefix{})); diff != "" {
		t.Errorf("state changed (-before +after):\n%s", diff)
	}
}
