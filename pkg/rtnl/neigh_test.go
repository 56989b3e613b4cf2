package rtnl

import (
	"errors"
	"net"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestReceivedMAC(t *testing.T) {
	t.Parallel()
	s := newHost(t)
	s.ip(t, `link add macvlan link eth1 type macvlan mode bridge
link add br0 up type bridge`)
	s.veth(t, "port", "far")
	s.ip(t, "link set port master br0")
	testutil.Exec(t, s.ns, "bridge", "fdb", "add", mac(7).String(), "dev", "port", "master", "dynamic") // as the bridge learns it
	testutil.Exec(t, s.ns, "bridge", "fdb", "add", mac(8).String(), "dev", "port", "master", "static")
	for _, tt := range []struct {
		link  string
		mac   net.HardwareAddr
		err   error
		entry bool
	}{
		{"eth1", mac(7), nil, true},
		{"eth1", mac(7), ErrMACInUse, true},
		{"br0", mac(7), nil, true},
		{"br0", mac(7), ErrMACInUse, true},
		{"br0", mac(8), ErrMACInUse, false},
		{"macvlan", mac(7), ErrFilterFull, false}, // its driver changes no filter, as some of NICs
	} {
		index := s.link(t, tt.link).Index
		if err := s.h.AddReceivedMAC(index, tt.mac); !errors.Is(err, tt.err) {
			t.Errorf("%s, %s: %v, want %v", tt.link, tt.mac, err, tt.err)
		}
		if entry := strings.Contains(testutil.Exec(t, s.ns, "bridge", "fdb", "show", "dev", tt.link), tt.mac.String()); entry != tt.entry {
			t.Errorf("%s has an entry for %s: %t", tt.link, tt.mac, entry)
		}
	}
	for _, name := range []string{"eth1", "br0", "macvlan"} {
		for range 2 {
			must(t, s.h.DeleteReceivedMAC(s.link(t, name).Index, mac(7)))
		}
	}
}
