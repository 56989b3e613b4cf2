package link

import (
	"io"
	"net/netip"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/containernetworking/plugins/pkg/ns"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/testutil"
)

// frame returns the headers of an IPv6 packet with this source.
func frame(source string) []byte {
	addr := netip.MustParseAddr(source)
	if addr.Is4() {
		ip := make([]byte, 20)
		ip[0] = 0x45
		copy(ip[12:], addr.AsSlice())
		return slices.Concat(make([]byte, 12), []byte{0x08, 0x00}, ip)
	}
	return slices.Concat(make([]byte, 12), []byte{0x86, 0xdd, 0x60, 0, 0, 0, 0, 0, 59, 64}, addr.AsSlice(), make([]byte, 16))
}

// TestSourceCheck: IPv6 packets pass if their source is in one of the prefixes, of any
// length, or is not a unicast address. All IPv4 packets pass.
func TestSourceCheck(t *testing.T) {
	t.Parallel()
	testutil.RequireRoot(t)
	own := []netip.Prefix{netip.MustParsePrefix("fd05::7/128"), netip.MustParsePrefix("2001:db8:ff00::/41"), netip.MustParsePrefix("fd06:0:0:1::9/64")}
	for _, tt := range []struct {
		from            []netip.Prefix
		passes, dropped []string
	}{
		{own, []string{"fd05::7", "2001:db8:ff7f::1", "fd06::1:ffff:0:0:1", "::", "fe80::1", "febf::1", "192.0.2.1"},
			[]string{"fd05::8", "fd05::1:0:7", "fd05:0:1::7", "fc05::7", "2001:db8:ff80::1", "2001:db9:ff00::", "fd06::2:0:0:0:9", "::1", "fec0::1", "::7"}},
		{nil, []string{"::", "fe80::1", "192.0.2.1"}, []string{"fd05::7"}},
	} {
		program, err := sourceCheck(tt.from)
		if err != nil {
			t.Fatal(err)
		}
		defer program.Close()
		for verdict, list := range map[int32][]string{-1: tt.passes, 2: tt.dropped} {
			for _, source := range list {
				if got, err := program.Run(&ebpf.RunOptions{Data: frame(source)}); int32(got) != verdict || err != nil {
					t.Errorf("from %s, with %s: %d, %v; want %d", source, tt.from, got, err, verdict)
				}
			}
		}
	}
}

// TestFilterIPv6SourcesRefused: a kernel that refuses the program is no error, but is reported.
func TestFilterIPv6SourcesRefused(t *testing.T) {
	runtime.LockOSThread() // the thread ends with the test
	var none [2]unix.CapUserData
	if err := unix.Capset(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &none[0]); err != nil {
		t.Fatal(err)
	}
	stderr := os.Stderr
	defer func() { os.Stderr = stderr }()
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	os.Stderr = w
	err = FilterIPv6Sources(1)
	w.Close()
	if text, readErr := io.ReadAll(r); err != nil || readErr != nil || !strings.Contains(string(text), "forged sources: filter IPv6 sources on link 1") {
		t.Errorf("error %v, output %q, %v", err, text, readErr)
	}
}

// TestFilterIPv6SourcesByTC: without tcx, a filter of tc drops the same packets, also beside a program of package guard.
func TestFilterIPv6SourcesByTC(t *testing.T) {
	t.Parallel()
	load := func(from ...netip.Prefix) *ebpf.Program {
		program, err := sourceCheck(from)
		must(t, err)
		t.Cleanup(func() { program.Close() })
		return program
	}
	host, pod := newSpace(t), newSpace(t)
	_, err := Veth{}.Create(host.h, Target{Name: "eth0", NetnsFd: pod.fd(), Peer: "ulpeer"})
	must(t, err)
	index := host.link(t, "ulpeer").Index
	host.ip(t, "link set ulpeer up")
	pod.ip(t, "link set eth0 up")
	host.ip(t, "addr add fd05::1/64 dev ulpeer nodad")
	reaches := func(source string, patience time.Duration) bool {
		pod.ip(t, "-6 addr flush dev eth0 scope global")
		pod.ip(t, "addr add "+source+"/64 dev eth0 nodad")
		_, err := connect(t, pod, host, "fd05::1", patience)
		return err == nil
	}
	const patience = 20 * time.Second
	if !reaches("fd05::8", patience) {
		t.Fatal("no connection without a filter")
	}
	must(t, host.ns.Do(func(ns.NetNS) error { return attachByTC(index, load(netip.MustParsePrefix("fd05::7/128"))) }))
	if program, _, err := host.h.FilterProgram(index, false); program != 0 || err != nil {
		t.Errorf("package guard takes program %d for its own: %v", program, err)
	}
	must(t, host.h.SetFilter(index, false, 1, "guard", load(netip.MustParsePrefix("fd00::/8")).FD()))
	if program, _, err := host.h.FilterProgram(index, false); program == 0 || err != nil {
		t.Errorf("the program of package guard is not found: %v", err)
	}
	if !reaches("fd05::7", patience) {
		t.Error("the address of the container is dropped")
	}
	if reaches("fd05::8", time.Second) {
		t.Error("a forged source passes")
	}
}
