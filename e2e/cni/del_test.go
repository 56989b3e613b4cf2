package cni_test

import (
	"net/netip"
	"os"
	"path/filepath"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
)

// DEL succeeds whatever was deleted before, and leaves no link and no address.
func TestDel(t *testing.T) {
	t.Parallel()
	tests := []struct {
		name string
		// spoil runs between ADD and DEL. It may change the arguments of DEL.
		spoil func(t *testing.T, h *lab.Host, a *e2etest.Attachment)
		// gone means that spoil deletes the container's namespace.
		gone bool
	}{
		{name: "no netns", spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			a.Runtime.NetNS = ""
		}},
		{name: "netns gone", gone: true, spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			e2etest.Exec(t, h.Namespace, "ip", "netns", "delete", a.ID)
		}},
		{name: "netns gone, no CNI_NETNS", gone: true, spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			e2etest.Exec(t, h.Namespace, "ip", "netns", "delete", a.ID)
			a.Runtime.NetNS = ""
		}},
		{name: "netns below a file", spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			a.Runtime.NetNS = "/etc/hostname/netns"
		}},
		{name: "CNI_ARGS that ADD would refuse", spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			a.Runtime.Args = [][2]string{{"WHAT", "ever"}}
		}},
		{name: "netns is a file", spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			a.Runtime.NetNS = filepath.Join(t.TempDir(), "netns")
			if err := os.WriteFile(a.Runtime.NetNS, nil, 0o600); err != nil {
				t.Fatal(err)
			}
		}},
		{name: "parent gone", spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			e2etest.Exec(t, h.Namespace, "ip", "link", "delete", lab.Parent)
		}},
		{name: "parent down", spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			e2etest.Exec(t, h.Namespace, "ip", "link", "set", lab.Parent, "down")
		}},
		{name: "link gone", spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			e2etest.Exec(t, a.Namespace, "ip", "link", "delete", "eth0")
		}},
		{name: "no prevResult", spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			a.Conf = e2etest.Conf(t, h, e2etest.Keys{"prevResult": nil})
			a.Forget(h)
		}},
		{name: "empty prevResult", spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			a.Conf = e2etest.Conf(t, h, e2etest.Keys{"prevResult": e2etest.Keys{}})
			a.Forget(h)
		}},
		{name: "ipam has become invalid", spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			a.Conf = e2etest.Conf(t, h, e2etest.Keys{"ipam": e2etest.Keys{"type": "underlay", "subnet": "192.0.2.0/24", "gateway": "198.51.100.1", "subnets": 1}})
		}},
		{name: "ranges removed from ipam", spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			a.Conf = e2etest.Conf(t, h, e2etest.Keys{"ipam": e2etest.Keys{"type": "underlay"}})
		}},
		{name: "pool changed", spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			a.Conf = e2etest.Conf(t, h, e2etest.Keys{"ipam": e2etest.Keys{"type": "underlay", "subnet": "198.51.100.0/24"}})
		}},
		{name: "type changed", spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			a.Conf = e2etest.HostgwConf(t, h, e2etest.Keys{"name": "lan"})
		}},
		{name: "mode and mtu have become invalid", spoil: func(t *testing.T, h *lab.Host, a *e2etest.Attachment) {
			a.Conf = e2etest.Conf(t, h, e2etest.Keys{"mode": "brigde", "mtu": 99999, "sourceMACs": []string{"x"}})
		}},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			a := e2etest.Attach(t, h, "c1", e2etest.Conf(t, h, nil))
			if n := len(e2etest.ReadRecords(t, h).Held()[a.ID]); n != 2 {
				t.Fatalf("the ledger has %d addresses after ADD, want 2", n)
			}
			test.spoil(t, h, a)
			a.DelTwice(h, test.gone)
		})
	}
}

// A network may have changed from hostgw to macvlan since the ADD.
func TestDelOfHostgwAsMacvlan(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	before := linkNames(t, h.Namespace)
	a := e2etest.Attach(t, h, "c1", e2etest.HostgwConf(t, h, e2etest.Keys{"name": "lan"}))
	a.Conf = e2etest.Conf(t, h, nil)
	a.DelTwice(h, false)
	if diff := cmp.Diff(before, linkNames(t, h.Namespace)); diff != "" {
		t.Errorf("links of the host before the ADD and after the DEL:\n%s", diff)
	}
}

func linkNames(t *testing.T, n *lab.Namespace) (names []string) {
	t.Helper()
	links, err := n.Links()
	if err != nil {
		t.Fatal(err)
	}
	for _, l := range links {
		names = append(names, l.Name)
	}
	return names
}

func TestDelBeforeAdd(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	n, rt := e2etest.NewContainer(t, h, "c1")
	before := e2etest.StateOf(t, h, n)
	for _, netns := range []string{rt.NetNS, "", filepath.Join(t.TempDir(), "gone")} {
		rt.NetNS = netns
		e2etest.WantOK(t, "DEL with netns "+netns, h.CNI(e2etest.Ours).Del(t.Context(), e2etest.Conf(t, h, nil), rt))
	}
	e2etest.WantState(t, before, e2etest.StateOf(t, h, n))
}

// A runtime may reuse the path of a deleted container's namespace before it sends the
// DEL. The link that is there now belongs to the new container.
func TestDelSparesSuccessor(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	old := e2etest.Attach(t, h, "c1", e2etest.Conf(t, h, nil))
	oldRT := *old.Runtime
	e2etest.Exec(t, h.Namespace, "ip", "netns", "delete", old.ID)

	next := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours), Conf: e2etest.Conf(t, h, nil)}
	next.Namespace, next.Runtime = e2etest.NewContainer(t, h, "c1")
	next.Runtime.ContainerID = "successor"
	next.Add()

	e2etest.WantOK(t, "DEL", old.CNI.Del(t.Context(), old.Conf, &oldRT))
	e2etest.MustLink(t, next.Namespace, "eth0")
	e2etest.WantOK(t, "CHECK of the successor", next.CNI.Check(t.Context(), next.Conf, next.Runtime))
	if held := e2etest.ReadRecords(t, h).Held(); len(held) != 1 || len(held["successor"]) != 2 {
		t.Errorf("held %v, want only the two addresses of the successor", held)
	}
}

// The ledger identifies a namespace by its inode, and the kernel reuses inodes. A link
// there without our mark belongs to another program.
func TestDelSparesForeignLink(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	a := e2etest.Attach(t, h, "c1", e2etest.Conf(t, h, nil))
	e2etest.Exec(t, a.Namespace, "ip", "link", "delete", "eth0")
	e2etest.Exec(t, h.Namespace, "ip", "link", "add", "link", lab.Parent, "name", "m0", "type", "macvlan", "mode", "bridge")
	e2etest.Exec(t, h.Namespace, "ip", "link", "set", "m0", "netns", a.ID, "name", "eth0")
	e2etest.Exec(t, a.Namespace, "ip", "link", "set", "eth0", "up")
	rt := *a.Runtime
	rt.NetNS = ""
	e2etest.WantOK(t, "DEL", a.CNI.Del(t.Context(), a.Conf, &rt))
	e2etest.MustLink(t, a.Namespace, "eth0")
	e2etest.WantNothingHeld(t, h)
}

// The kernel may reuse the inode of a deleted namespace while another container's ADD has
// created its link but not marked it yet. Only the namespace's cookie distinguishes that
// link from the remains of a killed ADD.
func TestDelSparesUnmarkedLink(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		cookie func(uint64) uint64
		gone   bool
	}{
		"same cookie":           {func(c uint64) uint64 { return c }, true},
		"cookie of a successor": {func(c uint64) uint64 { return c + 1<<40 }, false},
		"unknown cookie":        {func(uint64) uint64 { return 0 }, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			n, rt := e2etest.NewContainer(t, h, "c1")
			at := ledger.NetnsRefAt(n.Path)
			at.Path, at.Cookie = "/run/netns/dead", test.cookie(at.Cookie)
			e2etest.MakeLedger(t, h, ipam.DiscoveredAttachment{
				Attachment: ipam.AttachmentID{Network: "lan", ContainerID: rt.ContainerID, IfName: rt.IfName}, Netns: at, Pool: "lan",
				Addresses: []ipam.Address{{Prefix: netip.MustParsePrefix("192.0.2.10/24")}},
			})
			e2etest.Exec(t, h.Namespace, "ip", "link", "add", "link", lab.Parent, "name", "m0", "group", e2etest.UnfinishedGroup, "type", "macvlan", "mode", "bridge")
			e2etest.Exec(t, h.Namespace, "ip", "link", "set", "m0", "netns", n.ID, "name", rt.IfName)
			rt.NetNS = ""
			e2etest.WantOK(t, "DEL", h.CNI(e2etest.Ours).Del(t.Context(), e2etest.Conf(t, h, nil), rt))
			if test.gone {
				e2etest.WantNoLink(t, n)
			} else {
				e2etest.MustLink(t, n, rt.IfName)
			}
			e2etest.WantNothingHeld(t, h)
		})
	}
}

// DEL of one attachment leaves the container's other attachments alone.
func TestDelSparesSiblings(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	a := e2etest.Attach(t, h, "c1", e2etest.Conf(t, h, nil))
	other := &e2etest.Attachment{T: t, CNI: a.CNI, Conf: a.Conf, Station: a.Station}
	rt := *a.Runtime
	rt.IfName, other.Runtime = "eth1", &rt
	other.Add()

	e2etest.WantOK(t, "DEL", a.CNI.Del(t.Context(), a.Conf, a.Runtime))
	e2etest.WantOK(t, "CHECK of the other", other.CNI.Check(t.Context(), other.Conf, other.Runtime))
	if _, there, err := a.Namespace.Link("eth0"); there || err != nil {
		t.Errorf("eth0 is there: %v, error %v", there, err)
	}
	if n := len(e2etest.ReadRecords(t, h).Attachments); n != 1 {
		t.Errorf("%d attachments in the ledger, want 1", n)
	}
}

// DEL succeeds even if the ledger cannot be written. Garbage collection releases the
// addresses later.
func TestDelWithoutLedger(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	a := e2etest.Attach(t, h, "c1", e2etest.Conf(t, h, nil))
	_, err := e2etest.Call{Verb: "DEL", Runtime: a.Runtime, Through: []string{"unshare", "--mount", "sh", "-c", readOnly, h.RunDir}}.Run(t, h, e2etest.Conf(t, h, nil))
	e2etest.WantOK(t, "DEL", err)
	e2etest.WantNoLink(t, a.Namespace)
	if held := e2etest.ReadRecords(t, h).Held()[a.ID]; len(held) != 2 {
		t.Errorf("held after DEL: %v; the ledger could be written", held)
	}
	_, err = e2etest.Call{Verb: "GC"}.Run(t, h, e2etest.Conf(t, h, e2etest.Keys{"cni.dev/valid-attachments": nil}))
	e2etest.WantOK(t, "GC", err)
	e2etest.WantNothingHeld(t, h)
}
