package cni_test

import (
	"encoding/json"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/containernetworking/cni/pkg/types"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
)

// TestGC sends GC as a runtime without a cache does. libcni's own GC first sends a DEL
// for every attachment in its cache.
func TestGC(t *testing.T) {
	t.Parallel()
	tests := []struct {
		name  string
		valid string // cni.dev/valid-attachments; ID1 and ID2 stand for the IDs of c1 and c2
		code  uint   // 0 means that GC succeeds
		texts []string
		stay  []string
	}{
		{name: "absent", valid: e2etest.Absent, code: e2etest.CodeConfig, texts: []string{"cni.dev/valid-attachments", "missing"}, stay: []string{"c1", "c2"}},
		{name: "null", valid: `null`},
		{name: "empty", valid: `[]`},
		{name: "partial", valid: `[{"containerID": "ID1", "ifname": "eth0"}]`, stay: []string{"c1"}},
		{name: "another interface", valid: `[{"containerID": "ID1", "ifname": "eth1"}, {"containerID": "ID2", "ifname": "eth0"}]`, stay: []string{"c2"}},
		{name: "all", valid: `[{"containerID": "ID1", "ifname": "eth0"}, {"containerID": "ID2", "ifname": "eth0"}, {"containerID": "other", "ifname": "eth0"}]`,
			stay: []string{"c1", "c2"}},
		{name: "no list", valid: `"none"`, code: e2etest.CodeDecode, texts: []string{"cni.dev/valid-attachments"}, stay: []string{"c1", "c2"}},
		{name: "half an attachment", valid: `[{"containerID": "ID1"}]`, code: e2etest.CodeConfig,
			texts: []string{"cni.dev/valid-attachments[0]", "ifname"}, stay: []string{"c1", "c2"}},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			mine := map[string]*e2etest.Attachment{
				"c1": e2etest.Attach(t, h, "c1", e2etest.Conf(t, h, nil)),
				"c2": e2etest.Attach(t, h, "c2", e2etest.Conf(t, h, nil)),
			}
			// GC must not touch attachments of another network or another runtime.
			foreign, stranger := e2etest.Attach(t, h, "c3", otherNetwork(t, h)), attachThroughShell(t, h, "c4")
			before := e2etest.StateOf(t, h, mine["c1"].Namespace, mine["c2"].Namespace, foreign.Namespace, stranger)

			conf := e2etest.Keys{}
			if test.valid != e2etest.Absent {
				conf["cni.dev/valid-attachments"] = named(test.valid, mine["c1"].ID, mine["c2"].ID)
			}
			_, err := e2etest.Call{Verb: "GC"}.Run(t, h, e2etest.Conf(t, h, conf))
			if test.code != 0 {
				e2etest.WantError(t, err, test.code, test.texts...)
				e2etest.WantState(t, before, e2etest.StateOf(t, h, mine["c1"].Namespace, mine["c2"].Namespace, foreign.Namespace, stranger))
				return
			}
			e2etest.WantOK(t, "GC", err)
			held := e2etest.ReadRecords(t, h).Held()
			for name, a := range mine {
				stays := slices.Contains(test.stay, name)
				if stays {
					e2etest.MustLink(t, a.Namespace, "eth0")
				} else {
					e2etest.WantNoLink(t, a.Namespace)
				}
				if (len(held[a.ID]) == 2) != stays {
					t.Errorf("%s has %v; it is valid: %v", name, held[a.ID], stays)
				}
			}
			for _, spared := range []*lab.Namespace{foreign.Namespace, stranger} {
				e2etest.MustLink(t, spared, "eth0")
				if len(held[spared.ID]) == 0 {
					t.Errorf("%s lost its addresses", spared.ID)
				}
			}
		})
	}
}

// named replaces ID1 and ID2 in a list of attachments.
func named(list, id1, id2 string) json.RawMessage {
	return json.RawMessage(strings.NewReplacer("ID1", id1, "ID2", id2).Replace(list))
}

// otherNetwork is a network that shares the subnet and the ledger with lan, but no
// address.
func otherNetwork(t *testing.T, h *lab.Host) string {
	return e2etest.Conf(t, h, e2etest.Keys{"name": "other", "ipam": json.RawMessage(`{"type": "underlay", "ranges": [
		[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.200", "rangeEnd": "192.0.2.209"}],
		[{"subnet": "2001:db8::/64", "rangeStart": "2001:db8::200", "rangeEnd": "2001:db8::209"}]]}`)})
}

// attachThroughShell attaches a container by another runtime: a shell.
func attachThroughShell(t *testing.T, h *lab.Host, name string) *lab.Namespace {
	t.Helper()
	n, rt := e2etest.NewContainer(t, h, name)
	// The shell must not exec the plugin, so it runs another command after it.
	shell := []string{"sh", "-c", `"$@"; exit $?`, "sh"}
	if _, err := (e2etest.Call{Verb: "ADD", Runtime: rt, Through: shell}).Run(t, h, e2etest.Conf(t, h, nil)); err != nil {
		t.Fatal(err)
	}
	return n
}

// TestGCOfTheDead: GC also collects attachments whose container's namespace was deleted.
func TestGCOfTheDead(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	for _, name := range []string{"c1", "c2"} {
		a := e2etest.Attach(t, h, name, e2etest.Conf(t, h, nil))
		e2etest.Exec(t, h.Namespace, "ip", "netns", "delete", a.ID)
	}
	_, err := e2etest.Call{Verb: "GC"}.Run(t, h, e2etest.Conf(t, h, e2etest.Keys{"cni.dev/valid-attachments": nil}))
	e2etest.WantOK(t, "GC", err)
	e2etest.WantNothingHeld(t, h)
}

// TestGCOfFound: a new ledger does not know which runtime created the attachments that it
// finds. Those with a live container may belong to another runtime and stay.
func TestGCOfFound(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	lives, _ := e2etest.NewContainer(t, h, "c1")
	var st unix.Stat_t
	if err := unix.Stat(lives.Path, &st); err != nil {
		t.Fatal(err)
	}
	found := func(id, addr string, netns ipam.Netns) ipam.DiscoveredAttachment {
		return ipam.DiscoveredAttachment{
			Attachment: ipam.AttachmentID{Network: "lan", ContainerID: id, IfName: "eth0"}, Netns: netns, Pool: "lan",
			Addresses: []ipam.Address{{Prefix: netip.MustParsePrefix(addr)}},
		}
	}
	e2etest.MakeLedger(t, h,
		found("lives", "192.0.2.10/24", ipam.Netns{Path: lives.Path, Dev: st.Dev, Inode: st.Ino}),
		found("dead", "192.0.2.11/24", ipam.Netns{Path: "/run/netns/dead", Dev: st.Dev, Inode: 1}))
	_, err := e2etest.Call{Verb: "GC"}.Run(t, h, e2etest.Conf(t, h, e2etest.Keys{"cni.dev/valid-attachments": nil}))
	e2etest.WantOK(t, "GC", err)
	if held := e2etest.ReadRecords(t, h).Held(); len(held) != 1 || len(held["lives"]) != 1 {
		t.Errorf("allocated: %v, want only that of the live container", held)
	}
}

// GC is passed on to host-local, which releases the addresses of invalid attachments.
func TestGCWithHostLocal(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	conf := e2etest.Keys{"ipam": e2etest.Merged(e2etest.HostLocal, e2etest.Keys{"dataDir": h.DataDir})}
	leaked, _ := e2etest.AttachAny(t, h, "c1", e2etest.Conf(t, h, conf), e2etest.Ours, e2etest.Reference)
	lives, _ := e2etest.AttachAny(t, h, "c2", e2etest.Conf(t, h, conf), e2etest.Ours, e2etest.Reference)
	e2etest.Exec(t, h.Namespace, "ip", "netns", "delete", leaked.ID)
	wantFiles(t, h, 2)
	conf["cni.dev/valid-attachments"] = []types.GCAttachment{{ContainerID: lives.ID, IfName: "eth0"}}
	_, err := e2etest.Call{Verb: "GC"}.Run(t, h, e2etest.Conf(t, h, conf))
	e2etest.WantOK(t, "GC", err)
	wantFiles(t, h, 1)
	e2etest.WantOK(t, "CHECK", lives.CNI.Check(t.Context(), lives.Conf, lives.Runtime))
}

// TestGCThroughLibcni sends GC through libcni, as CRI-O does.
func TestGCThroughLibcni(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	c1, c2 := e2etest.Attach(t, h, "c1", e2etest.Conf(t, h, nil)), e2etest.Attach(t, h, "c2", e2etest.Conf(t, h, nil))
	e2etest.WantOK(t, "GC", c1.CNI.GC(t.Context(), c1.Conf, types.GCAttachment{ContainerID: c1.ID, IfName: "eth0"}))
	e2etest.WantOK(t, "CHECK", c1.CNI.Check(t.Context(), c1.Conf, c1.Runtime))
	e2etest.WantNoLink(t, c2.Namespace)
	e2etest.WantOK(t, "GC", c1.CNI.GC(t.Context(), c1.Conf))
	e2etest.WantNoLink(t, c1.Namespace)
	e2etest.WantNothingHeld(t, h)
}
