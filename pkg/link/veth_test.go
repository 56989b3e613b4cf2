package link

import (
	"errors"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

func TestVeth(t *testing.T) {
	t.Parallel()
	host, pod := newSpace(t), newSpace(t)
	target := Target{Name: "eth0", NetnsFd: pod.fd(), Peer: "ulpeer", MTU: 1400, MAC: mac(7)}
	_, err := Veth{MAC: GatewayMAC()}.Create(host.h, target)
	must(t, err)
	for _, end := range []struct {
		in        *space
		name, mac string
	}{{pod, "eth0", "02:00:00:00:00:07"}, {host, "ulpeer", GatewayMAC().String()}} {
		if l := end.in.show(t, end.name); l.MAC != end.mac || l.MTU != 1400 || l.up() || l.Info.Kind != "veth" || !IsUnfinished(end.in.link(t, end.name)) {
			t.Errorf("%s: %+v", end.name, l)
		}
	}
	if _, err := (Veth{}).Create(host.h, target); !errors.Is(err, ErrExists) || errors.Is(err, ErrPeerExists) {
		t.Errorf("existing name: %v", err)
	}
	target.Name = "eth1"
	if _, err := (Veth{}).Create(host.h, target); !errors.Is(err, ErrPeerExists) {
		t.Errorf("existing name of the host's end: %v", err)
	}

	must(t, ConfigureHostVeth(host.h, host.link(t, "ulpeer").Index, "mine"))
	if l := host.show(t, "ulpeer"); l.Alias != "mine" || !l.up() || l.AddrGen != "none" || l.Group != "default" {
		t.Errorf("configured: %+v", l)
	}
	must(t, host.h.SetMTU(host.link(t, "ulpeer").Index, 1300))
	if l := host.show(t, "ulpeer"); l.MTU != 1300 {
		t.Errorf("MTU %d", l.MTU)
	}
	if err := host.h.SetMTU(host.link(t, "ulpeer").Index, 1); err == nil {
		t.Error("an invalid MTU is accepted")
	}
	must(t, DeleteHostVeth(host.h, "ulpeer", "another's"))
	host.show(t, "ulpeer") // must still exist
	must(t, DeleteHostVeth(host.h, "ulpeer", "mine"))
	must(t, DeleteHostVeth(host.h, "ulpeer", "mine"))
	if _, err := pod.h.LinkByName("eth0"); !errors.Is(err, rtnl.ErrNotFound) {
		t.Errorf("the other end still exists: %v", err)
	}
}

func TestBridge(t *testing.T) {
	t.Parallel()
	s := newHost(t)
	l, ours, err := EnsureBridge(s.h, "ul0")
	if err != nil || !ours || !l.Up {
		t.Fatalf("a new bridge: %+v, ours %t, %v", l, ours, err)
	}
	was := s.show(t, "ul0")
	must(t, AddBridgePort(s.h, s.link(t, "eth1").Index, l.Index))
	if port := s.link(t, "eth1"); port.Master != l.Index {
		t.Errorf("the port: %+v", port)
	}
	if out := s.ip(t, "-d link show eth1"); !strings.Contains(out, "hairpin on") {
		t.Errorf("the port: %s", out)
	}
	if is := s.show(t, "ul0"); is.MAC != was.MAC || is.AddrGen != "none" {
		t.Errorf("with a port: %+v", is)
	}
	must(t, DeleteBridge(s.h, "ul0"))
	s.ip(t, "link set ul0 down") // it has a port, so it is not deleted
	if l, ours, err = EnsureBridge(s.h, "ul0"); err != nil || !ours || !l.Up {
		t.Errorf("one that was down: %+v, ours %t, %v", l, ours, err)
	}
	s.ip(t, "link set eth1 nomaster")
	must(t, DeleteBridge(s.h, "ul0"))
	must(t, DeleteBridge(s.h, "ul0"))
	if _, err := s.h.LinkByName("ul0"); !errors.Is(err, rtnl.ErrNotFound) {
		t.Errorf("without ports it still exists: %v", err)
	}

	// After its creator was killed, the next caller finishes the bridge, and a DEL
	// deletes it.
	_, err = createBridge(s.h, "ul0")
	must(t, err)
	if l, ours, err := EnsureBridge(s.h, "ul0"); err != nil || !ours || !l.Up || s.show(t, "ul0").Group != "default" {
		t.Errorf("finished: %+v, ours %t, %v", l, ours, err)
	}
	must(t, DeleteBridge(s.h, "ul0"))
	_, err = createBridge(s.h, "ul0")
	must(t, err)
	must(t, DeleteBridge(s.h, "ul0"))

	s.ip(t, "link add br0 type bridge")
	if _, _, err := EnsureBridge(s.h, "br0"); !errors.Is(err, ErrDown) {
		t.Errorf("foreign bridge that is down: %v", err)
	}
	s.ip(t, "link set br0 up")
	if _, ours, err := EnsureBridge(s.h, "br0"); err != nil || ours {
		t.Errorf("foreign bridge: ours %t, %v", ours, err)
	}
	must(t, DeleteBridge(s.h, "br0"))
	s.show(t, "br0") // must still exist
	if _, _, err := EnsureBridge(s.h, "eth1"); !errors.Is(err, ErrExists) {
		t.Errorf("link that is no bridge: %v", err)
	}
}

func TestSegmentVeth(t *testing.T) {
	t.Parallel()
	for name, want := range map[string]int{
		"lg5001": 5001, "lg1": 1, "lg0": 0, "lg-1": 0, "lg": 0, "lg05": 0, "lg+5": 0, "eth1": 0, "5001": 0, "lg5001.100": 0,
	} {
		if got := SegmentVNI(name); got != want {
			t.Errorf("%s: %d, want %d", name, got, want)
		}
	}
	if l := (rtnl.Link{Name: "lg7", Kind: "veth", Alias: SharedAlias}); SegmentOf(l) != 7 {
		t.Errorf("%+v: %d", l, SegmentOf(l))
	}
	if l := (rtnl.Link{Name: "lg7", Kind: "veth"}); SegmentOf(l) != 0 {
		t.Errorf("foreign veth: %d", SegmentOf(l))
	}
}
