package vxlan_test

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/containernetworking/cni/pkg/types"
	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
)

// TestSegmentRefused: ADD refuses configurations that cannot work or would harm other
// segments. The error names the field to change, and nothing is left.
func TestSegmentRefused(t *testing.T) {
	t.Parallel()
	alone := func(t *testing.T, h *lab.Host) {}
	others := func(t *testing.T, h *lab.Host) {
		e2etest.Attach(t, h, "other", e2etest.TenantConf(t, "blue", 5001, nil))
	}
	ip := func(lines ...string) func(*testing.T, *lab.Host) {
		return func(t *testing.T, h *lab.Host) {
			for _, l := range lines {
				e2etest.Exec(t, h.Namespace, append([]string{"ip"}, strings.Fields(l)...)...)
			}
		}
	}
	tests := []struct {
		name   string
		before func(*testing.T, *lab.Host)
		more   e2etest.Keys
		code   uint
		texts  []string
	}{
		{"no master", alone, e2etest.Keys{"master": "nosuch0"}, e2etest.CodeParent, []string{"master:", "nosuch0"}},
		{"no master and no default route", alone, e2etest.Keys{"master": ""}, e2etest.CodeParent, []string{"master: is missing", "default route"}},
		{"master has no address", ip("addr flush dev eth1"), nil, e2etest.CodeParent, []string{"master:", "ip addr add"}},
		{"MTU of the master", alone, e2etest.Keys{"mtu": 1451}, e2etest.CodeConfig, []string{"mtu: 1451", "1450", "eth1"}},
		{"MTU of others", others, e2etest.Keys{"mtu": 1400}, e2etest.CodeConfig, []string{"mtu: 1400", "1450"}},
		{"port of others", others, e2etest.Keys{"port": 4789}, e2etest.CodeParent, []string{"vni: 5001", "8472"}},
		{"port of others, whose device was deleted", func(t *testing.T, h *lab.Host) {
			others(t, h)
			ip("link delete vx5001")(t, h)
		}, e2etest.Keys{"port": 4789}, e2etest.CodeParent, []string{"vni: 5001", `"eth1"`, "8472"}},
		{"master of others", func(t *testing.T, h *lab.Host) {
			others(t, h)
			ip("link add eth2 type veth peer name far2", "link set eth2 up", "link set far2 up", "addr add 198.51.100.1/24 dev eth2")(t, h)
		}, e2etest.Keys{"master": "eth2"}, e2etest.CodeParent, []string{"vni: 5001", `"eth1"`}},
		{"device of another program", ip("link add vx5001 type vxlan id 9 dstport 9 dev eth1"), nil, e2etest.CodeParent, []string{"vni:", "another program", "another vni"}},
		{"VNI of another program's device", ip("link add theirs type vxlan id 5001 dstport 8472 dev eth1"), nil, e2etest.CodeParent, []string{"vni:", `"theirs"`, "8472"}},
		{"port of another program's device", ip("link add theirs type vxlan external dstport 8472", "link set theirs up"), nil, e2etest.CodeParent, []string{"UDP port 8472 is used"}},
		{"bridge of another program", ip("link add br5001 type bridge"), nil, e2etest.CodeParent, []string{"vni:", "br5001", "another vni"}},
		{"segment veth of another program", ip("link add lg5001 type veth peer name theirs"), nil, e2etest.CodeParent, []string{"vni:", "lg5001"}},
		{"VNI of a network", func(t *testing.T, h *lab.Host) { e2etest.AddUplink(t, h, "pods", 5001, 1450) }, nil, e2etest.CodeParent, []string{"vni: 5001", `"pods"`}},
		{"second in a chain", alone, e2etest.Keys{"prevResult": e2etest.Keys{"cniVersion": "1.1.0", "interfaces": []e2etest.Keys{{"name": "eth1"}}}}, e2etest.CodeConfig, []string{"prevResult:", "first"}},
		{"results without interfaces", alone, e2etest.Keys{"cniVersion": "0.2.0"}, e2etest.CodeConfig, []string{"cniVersion:", "0.3.0"}},
		{"a VLAN without a sub-interface", alone, e2etest.Keys{"vlan": 100}, e2etest.CodeParent, []string{"vlan: 100", "ip link add"}},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			test.before(t, h)
			_, rt := e2etest.NewContainer(t, h, "c1")
			links, records := e2etest.HostLinks(t, h), len(e2etest.ReadRecords(t, h).Attachments)
			conf, err := json.Marshal(e2etest.Merged(e2etest.SegmentKeys(5001, e2etest.Keys{"cniVersion": "1.1.0", "name": "red"}), test.more))
			if err != nil {
				t.Fatal(err)
			}
			_, err = e2etest.Call{Verb: "ADD", Plugin: "vxlan", Runtime: rt}.Run(t, h, string(conf))
			e2etest.WantError(t, err, test.code, test.texts...)
			if diff := cmp.Diff(links, e2etest.HostLinks(t, h), cmpopts.EquateComparable(netip.Prefix{})); diff != "" {
				t.Errorf("links (-before +after):\n%s", diff)
			}
			if got := len(e2etest.ReadRecords(t, h).Attachments); got != records {
				t.Errorf("%d ledger records, %d before", got, records)
			}
			_, err = e2etest.Call{Verb: "DEL", Plugin: "vxlan", Runtime: rt}.Run(t, h, string(conf))
			e2etest.WantOK(t, "DEL", err)
			if _, err := os.Stat("here"); err == nil {
				t.Error("the plugin created a ledger in its working directory")
				os.RemoveAll("here")
			}
			if diff := cmp.Diff(links, e2etest.HostLinks(t, h), cmpopts.EquateComparable(netip.Prefix{})); diff != "" {
				t.Errorf("links (-before +after DEL):\n%s", diff)
			}
		})
	}
}

// CHECK ignores changes to a segment's links, which the agent and the next ADD repair.
func TestSegmentCheck(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	a := e2etest.Attach(t, h, "c1", e2etest.TenantConf(t, "red", 5001, nil))
	for i, harm := range []string{"link set lg5001 down", "link set lp5001 down", "link set br5001 down", "link set vx5001 down", "link set vx5001 nomaster",
		"link set lp5001 nomaster", "link set vx5001 mtu 1400", "link set lp5001 mtu 1400", "link delete vx5001", "link delete br5001"} {
		e2etest.IP(t, h.Namespace, harm)
		e2etest.WantOK(t, "CHECK after "+harm, a.CNI.Check(t.Context(), a.Conf, a.Runtime))
		other := e2etest.Attach(t, h, fmt.Sprint("other", i), e2etest.TenantConf(t, "red", 5001, nil))
		e2etest.PingBoth(t, a.Station, other.Station)
		other.Del()
	}
	a.Del()
	wantSegments(t, h)
}

// GC removes attachments that the runtime does not know, and segments without users.
func TestSegmentGC(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	red := e2etest.TenantConf(t, "red", 5001, nil)
	a, b := e2etest.Attach(t, h, "c1", red), e2etest.Attach(t, h, "c2", red)
	other := e2etest.Attach(t, h, "c3", e2etest.TenantConf(t, "blue", 5002, nil))
	gc := func(valid ...*e2etest.Attachment) {
		t.Helper()
		list := []types.GCAttachment{}
		for _, a := range valid {
			list = append(list, types.GCAttachment{ContainerID: a.ID, IfName: "eth0"})
		}
		for _, plugin := range []e2etest.Keys{e2etest.SegmentKeys(5001, nil), {"type": "macvlan", "ipam": e2etest.TenantRanges}} { // in the order of the chain
			conf, err := json.Marshal(e2etest.Merged(plugin, e2etest.Keys{"cniVersion": "1.1.0", "name": "red", "cni.dev/valid-attachments": list}))
			if err != nil {
				t.Fatal(err)
			}
			_, err = e2etest.Call{Verb: "GC", Plugin: plugin["type"].(string)}.Run(t, h, string(conf))
			e2etest.WantOK(t, "GC", err)
		}
	}
	gc(a, b)
	e2etest.PingBoth(t, a.Station, b.Station)
	gc(b)
	wantSegments(t, h, 5001, 5002)
	e2etest.WantNoLink(t, a.Namespace)
	gc()
	wantSegments(t, h, 5002)
	e2etest.WantNoLink(t, b.Namespace)
	if held := e2etest.ReadRecords(t, h).Held(); len(held) != 1 || len(held[other.ID]) != 2 {
		t.Errorf("allocated: %v", held)
	}
	// The ledger has no record of a segment whose users disappeared without a DEL.
	c := e2etest.Attach(t, h, "c4", red)
	for _, r := range e2etest.ReadRecords(t, h).Attachments {
		if r.Attachment.ContainerID == c.ID {
			_, err := e2etest.LedgerOf(h).Release(t.Context(), ipam.ReleaseRequest{Attachment: r.Attachment})
			e2etest.WantOK(t, "release", err)
		}
	}
	e2etest.Exec(t, h.Namespace, "ip", "netns", "delete", c.ID)
	wantSegments(t, h, 5001, 5002)
	gc()
	wantSegments(t, h, 5002)
}

// STATUS returns code 50 with the reason why an ADD would fail.
func TestSegmentStatus(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	conf := e2etest.TenantConf(t, "red", 5001, nil)
	status := func() error { return h.CNI(e2etest.Ours).Status(t.Context(), conf) }
	e2etest.WantOK(t, "STATUS", status())
	e2etest.Exec(t, h.Namespace, "ip", "addr", "flush", "dev", lab.Parent)
	e2etest.WantError(t, status(), e2etest.CodeStatus, "master", lab.Parent, "ip addr add")
	conf = strings.Replace(conf, `"eth1"`, `"nosuch0"`, 1)
	e2etest.WantError(t, status(), e2etest.CodeStatus, "master", "nosuch0")
}

// TestSegmentLedgerLost: a new ledger finds the users of a segment from the links alone,
// so that a DEL does not remove the segment while others use it.
func TestSegmentLedgerLost(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	red := e2etest.TenantConf(t, "red", 5001, nil)
	a, b := e2etest.Attach(t, h, "c1", red), e2etest.Attach(t, h, "c2", red)
	before := e2etest.ReadRecords(t, h)
	e2etest.WantOK(t, "lose the ledger", os.Remove(filepath.Join(h.RunDir, "ledger.db")))
	e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime)) // creates a new ledger
	opts := cmp.Options{
		cmpopts.IgnoreFields(ipam.Netns{}, "Path"), // a namespace may have several paths
		cmpopts.IgnoreFields(ipam.AttachmentRecord{}, "Since", "Runtime", "Pool", "Derived"),
		cmpopts.EquateComparable(netip.Addr{}, netip.Prefix{}), cmpopts.EquateEmpty(),
	}
	if diff := cmp.Diff(before.Attachments, e2etest.ReadRecords(t, h).Attachments, opts); diff != "" {
		t.Errorf("attachments (-before +after):\n%s", diff)
	}
	e2etest.WantOK(t, "CHECK", b.CNI.Check(t.Context(), b.Conf, b.Runtime))
	a.Del()
	wantSegments(t, h, 5001)
	b.Del()
	wantSegments(t, h)
	e2etest.WantNothingHeld(t, h)
}
