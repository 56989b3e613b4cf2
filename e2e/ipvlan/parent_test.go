package ipvlan_test

import (
	"fmt"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/e2e/binaries"
	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// All ipvlan links of one parent have the same mode and flag: a new link would change
// them for all. ADD refuses that, and its error names the mode and who uses it. The mode
// is free again after the last user is gone, and on each VLAN.
func TestIpvlanOtherMode(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	tests := []struct{ name, mode, flag, otherMode, otherFlag string }{
		{"mode", "l2", "bridge", "l3", "bridge"},
		{"flag", "l3s", "private", "l3s", "vepa"},
		{"both", "l3", "vepa", "l2", "private"},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewIpvlanLAN(t, test.mode)
			conf, other := e2etest.IpvlanConf(t, b.H1, test.mode, test.flag, nil), e2etest.IpvlanConf(t, b.H1, test.otherMode, test.otherFlag, nil)
			h2 := e2etest.HostStation(t, b.H2)
			c1 := e2etest.Attach(t, b.H1, "c1", conf)
			e2etest.PingBoth(t, c1.Station, h2)
			intact := func() {
				t.Helper()
				shown := e2etest.Exec(t, c1.Namespace, "ip", "-d", "link", "show", "dev", "eth0")
				if !strings.Contains(shown, "mode "+test.mode+" "+test.flag) {
					t.Errorf("the first link is now %s", shown)
				}
				e2etest.WantOK(t, "CHECK", c1.CNI.Check(t.Context(), c1.Conf, c1.Runtime))
			}
			says := []string{"master", `"eth1"`, test.mode, test.flag, test.otherMode, test.otherFlag, c1.ID}
			e2etest.WantDenied(t, b.H1, "c2", other, e2etest.CodeParent, says...)
			e2etest.WantDenied(t, b.H1, "c3", e2etest.IpvlanConf(t, b.H1, test.otherMode, test.otherFlag, e2etest.Keys{"name": "other", "ipam": e2etest.HostLocal}), e2etest.CodeParent, says...)
			intact()
			e2etest.PingBoth(t, c1.Station, h2)
			e2etest.Attach(t, b.H1, "c4", e2etest.IpvlanConf(t, b.H1, test.otherMode, test.otherFlag, e2etest.Keys{"vlan": 100})).Del()
			c5 := e2etest.Attach(t, b.H1, "c5", conf)
			intact()

			c1.Del()
			e2etest.WantDenied(t, b.H1, "c6", other, e2etest.CodeParent, says[:len(says)-1]...)
			c5.Del()
			c7 := e2etest.Attach(t, b.H1, "c7", other)
			e2etest.WantDenied(t, b.H1, "c8", conf, e2etest.CodeParent, c7.ID)

			// A deleted container does not block another mode.
			e2etest.Exec(t, b.H1.Namespace, "ip", "netns", "delete", c7.ID)
			c9 := e2etest.Attach(t, b.H1, "c9", conf)
			c9.Del()
			e2etest.WantOK(t, "DEL", c7.CNI.Del(t.Context(), c7.Conf, c7.Runtime))
			e2etest.WantNothingHeld(t, b.H1)
		})
	}
}

// The kernel reuses the inode of a deleted namespace. A new container in such a namespace
// must not conflict with the old record. This test does not run in parallel, because
// other tests could take the inode.
func TestIpvlanOtherModeInSuccessor(t *testing.T) {
	testutil.Require(t, "ipvlan")
	h := e2etest.OneHost(t)
	dead := e2etest.Attach(t, h, "dead", e2etest.IpvlanConf(t, h, "l2", "bridge", nil))
	number := inode(t, dead.Namespace)
	e2etest.Exec(t, h.Namespace, "ip", "netns", "delete", dead.ID)
	next := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours), Conf: e2etest.IpvlanConf(t, h, "l3", "bridge", nil)}
	tries := 0
	e2etest.Eventually(t, "a namespace reuses the inode", func() bool {
		tries++
		next.Namespace, next.Runtime = e2etest.NewContainer(t, h, fmt.Sprintf("c%d", tries))
		return inode(t, next.Namespace) == number
	})
	next.Add()
	e2etest.WantOK(t, "CHECK", next.CNI.Check(t.Context(), next.Conf, next.Runtime))
	e2etest.WantOK(t, "DEL of the deleted container", dead.CNI.Del(t.Context(), dead.Conf, dead.Runtime))
	e2etest.WantOK(t, "CHECK", next.CNI.Check(t.Context(), next.Conf, next.Runtime))
}

func inode(t *testing.T, n *lab.Namespace) uint64 {
	t.Helper()
	var st unix.Stat_t
	if err := unix.Stat(n.Path, &st); err != nil {
		t.Fatal(err)
	}
	return st.Ino
}

// A link that is not in the ledger counts as well, whether it is on the host, in a named
// namespace, or created by the reference plugin.
func TestIpvlanOtherModeByHand(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	theirs := t.TempDir()
	if err := binaries.Reference(t.Context(), theirs, "./plugins/main/ipvlan"); err != nil {
		t.Fatal(err)
	}
	for _, where := range []string{"the host", "a namespace", "the reference plugin"} {
		t.Run(where, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			n, rt := e2etest.NewContainer(t, h, "foreign")
			at := n
			switch where {
			case "the host":
				at = h.Namespace
				e2etest.IP(t, at, "link add link eth1 name foreign up type ipvlan mode l3 private")
			case "a namespace":
				e2etest.IP(t, h.Namespace, "link add link eth1 name foreign type ipvlan mode l3 private", "link set foreign netns "+n.ID)
			default:
				rt.IfName = "foreign"
				conf := `{"cniVersion": "1.1.0", "name": "lan", "type": "ipvlan", "master": "eth1", "mode": "l3", "ipam": {"type": "host-local", "subnet": "198.51.100.0/24"}}`
				if _, err := h.CNI(theirs, e2etest.Reference).Add(t.Context(), conf, rt); err != nil {
					t.Fatal(err)
				}
			}
			before := e2etest.Exec(t, at, "ip", "-d", "link", "show", "dev", "foreign")
			says := []string{"master", `"eth1"`, "mode l3", `"foreign"`}
			if at == n {
				says = append(says, n.ID)
			}
			e2etest.WantDenied(t, h, "c1", e2etest.IpvlanConf(t, h, "l2", "private", nil), e2etest.CodeParent, append(says, "mode l2")...)
			e2etest.WantDenied(t, h, "c2", e2etest.IpvlanConf(t, h, "l3", "vepa", nil), e2etest.CodeParent, append(says, "vepa")...)
			e2etest.WantDenied(t, h, "c3", e2etest.IpvlanConf(t, h, "l2", "bridge", e2etest.Keys{"ipam": e2etest.Keys{}}), e2etest.CodeParent, says...)
			if after := e2etest.Exec(t, at, "ip", "-d", "link", "show", "dev", "foreign"); after != before {
				t.Errorf("the foreign link was\n%s\nand is\n%s", before, after)
			}
			e2etest.Attach(t, h, "c4", e2etest.IpvlanConf(t, h, "l2", "bridge", e2etest.Keys{"vlan": 100})).Del()

			e2etest.Exec(t, at, "ip", "link", "delete", "foreign")
			e2etest.Attach(t, h, "c5", e2etest.IpvlanConf(t, h, "l2", "vepa", nil)).Del()
		})
	}
}

// A foreign link with the same mode and flag does not conflict.
func TestIpvlanSameModeByHand(t *testing.T) {
	testutil.Require(t, "ipvlan")
	t.Parallel()
	h := e2etest.OneHost(t)
	n, _ := e2etest.NewContainer(t, h, "foreign")
	e2etest.IP(t, h.Namespace, "link add link eth1 name foreign type ipvlan mode l2 bridge", "link set foreign netns "+n.ID)
	e2etest.IP(t, n, "link set foreign up", "addr add 192.0.2.99/24 dev foreign", "addr add 2001:db8::99/64 dev foreign nodad")
	c1 := e2etest.Attach(t, h, "c1", e2etest.IpvlanConf(t, h, "l2", "bridge", nil))
	e2etest.PingBoth(t, c1.Station, e2etest.Station{Namespace: n, Addrs: e2etest.ParseAddrs("192.0.2.99", "2001:db8::99")})
}

// A parent accepts only one of macvlan and ipvlan. The error names the existing links and
// where they are.
func TestIpvlanOrMacvlan(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	for i, kind := range e2etest.VLANPlugins {
		t.Run(kind+" exists", func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			other := e2etest.VLANPlugins[1-i]
			c1 := e2etest.Attach(t, h, "c1", e2etest.Conf(t, h, e2etest.Keys{"type": kind}))
			e2etest.WantDenied(t, h, "c2", e2etest.Conf(t, h, e2etest.Keys{"type": other}), e2etest.CodeParent, "master", `"eth1"`, kind, "eth0", c1.ID)
			e2etest.WantDenied(t, h, "c3", e2etest.Conf(t, h, e2etest.Keys{"type": other, "ipam": e2etest.HostLocal}), e2etest.CodeParent, "master", `"eth1"`, kind, c1.ID)
			e2etest.WantOK(t, "CHECK", c1.CNI.Check(t.Context(), c1.Conf, c1.Runtime))
			e2etest.Attach(t, h, "c4", e2etest.Conf(t, h, e2etest.Keys{"type": other, "vlan": 100})).Del()
			c1.Del()
			e2etest.Attach(t, h, "c5", e2etest.Conf(t, h, e2etest.Keys{"type": other})).Del()
			e2etest.WantNothingHeld(t, h)
		})
	}
}

// Of concurrent ADDs with different modes on an unused parent, those of one mode succeed,
// and the others leave nothing.
func TestIpvlanModesAtOnce(t *testing.T) {
	testutil.Require(t, "ipvlan")
	t.Parallel()
	h := e2etest.OneHost(t)
	var as []*e2etest.Attachment
	for i, mode := range []string{"l2", "l3", "l3s", "l2", "l3"} {
		a := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours), Conf: e2etest.IpvlanConf(t, h, mode, "bridge", e2etest.Keys{"name": "n" + mode})}
		a.Namespace, a.Runtime = e2etest.NewContainer(t, h, fmt.Sprintf("c%d", i))
		as = append(as, a)
	}
	none := e2etest.RemainsOf(t, h)
	for range 3 {
		errs := atOnce(as)
		modes := map[string]bool{}
		won := 0
		for i, a := range as {
			if errs[i] != nil {
				e2etest.WantError(t, errs[i], e2etest.CodeParent, "master", `"eth1"`, "ipvlan mode l")
				e2etest.WantNoLink(t, a.Namespace)
				continue
			}
			won++
			_, shown, _ := strings.Cut(e2etest.Exec(t, a.Namespace, "ip", "-d", "link", "show", "dev", "eth0"), "ipvlan  mode ")
			mode, _, _ := strings.Cut(shown, " ")
			modes[mode] = true
			e2etest.WantOK(t, "CHECK of "+a.ID, a.CNI.Check(t.Context(), a.Conf, a.Runtime))
		}
		if len(modes) > 1 {
			t.Errorf("ADDs with modes %v succeeded", modes)
		}
		if n := len(e2etest.ReadRecords(t, h).Attachments); n != won {
			t.Errorf("%d attachments are in the ledger, but %d ADDs succeeded", n, won)
		}
		for i, a := range as {
			if errs[i] == nil {
				a.Del()
			}
		}
		e2etest.WantUndone(t, none, e2etest.RemainsOf(t, h))
	}
}

// atOnce runs all ADDs concurrently and returns their errors.
func atOnce(as []*e2etest.Attachment) []error {
	errs := make([]error, len(as))
	var all sync.WaitGroup
	for i, a := range as {
		all.Go(func() { _, errs[i] = a.CNI.Add(a.T.Context(), a.Conf, a.Runtime) })
	}
	all.Wait()
	return errs
}

// Concurrent ADDs with the same mode on an unused parent all succeed.
func TestIpvlanSameModeAtOnce(t *testing.T) {
	testutil.Require(t, "ipvlan")
	t.Parallel()
	for _, mode := range []string{"l2", "l3s"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			conf := e2etest.IpvlanConf(t, h, mode, "private", nil)
			as := make([]*e2etest.Attachment, 8)
			for i := range as {
				as[i] = &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours), Conf: conf}
				as[i].Namespace, as[i].Runtime = e2etest.NewContainer(t, h, fmt.Sprintf("c%d", i))
			}
			for i, err := range atOnce(as) {
				e2etest.WantOK(t, "ADD "+as[i].ID, err)
			}
			held := e2etest.ReadRecords(t, h).Held()
			for _, a := range as {
				e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), conf, a.Runtime))
				if len(held[a.ID]) != 2 {
					t.Errorf("%s has %v", a.ID, held[a.ID])
				}
			}
		})
	}
}
