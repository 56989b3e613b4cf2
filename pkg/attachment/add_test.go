package attachment

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

var macvlan = Macvlan{Macvlan: link.Macvlan{Mode: link.ModeBridge}}

// add attaches a container to a macvlan network.
func (h *host) add(t *testing.T, container *netns.NS, master, subnet, address string) error {
	t.Helper()
	conf := &Config{Master: master, ConflictDetection: DetectOff, PluginLinkType: macvlan}
	conf.Name = "lan"
	conf.IPAM = fmt.Appendf(nil, `{"type": "underlay", "subnet": %q}`, subnet)
	if address != "" {
		conf.RuntimeConfig.IPs = []string{address}
	}
	req := &cni.Request{ContainerID: "c1", IfName: "eth0", Netns: fmt.Sprintf("/proc/self/fd/%d", container.Fd())}
	return h.Do(func() error { _, err := Add(t.Context(), req, conf); return err })
}

// If an ADD is repeated with another address and fails before it replaces the link, it
// deletes the link of the first ADD, whose address it has released.
func TestRepeatedAddFails(t *testing.T) {
	h, container := newOwnHost(t), testutil.NewNetns(t)
	testutil.Batch(t, h.NS, "ip", `link add br0 type bridge
link add eth3 type veth peer name eth4
link set eth3 up master br0
`)
	must(t, h.add(t, container, "eth1", "192.0.2.0/24", "192.0.2.10"))
	if err := h.add(t, container, "eth3", "192.0.2.0/24", "192.0.2.11"); err == nil {
		t.Fatal("a bridge port is accepted as the master")
	}
	if out := testutil.Exec(t, container, "ip", "-o", "link", "show", "type", "macvlan"); out != "" {
		t.Errorf("the container still has %s", out)
	}
	records, err := h.client.Attachments(t.Context(), "")
	must(t, err)
	if len(records) != 0 {
		t.Errorf("records %+v", records)
	}
}

// A restarted container gets its address again although the kernel has yet to delete the previous link, which has its MAC. A requested
// address is not quarantined if that takes too long.
func TestPreviousLink(t *testing.T) {
	for _, requested := range []string{"192.0.2.10", ""} {
		t.Run("requested "+requested, func(t *testing.T) {
			h, previous, container := newOwnHost(t), testutil.NewNetns(t), testutil.NewNetns(t)
			must(t, h.add(t, previous, "eth1", "192.0.2.0/24", requested))
			id := ipam.AttachmentID{Network: "lan", ContainerID: "c1", IfName: "eth0"}
			before, _, _, err := h.client.Attachment(t.Context(), id)
			must(t, err)
			release := func() {
				t.Helper()
				_, err := h.client.Ledger.Release(t.Context(), ipam.ReleaseRequest{Attachment: id})
				must(t, err)
			}
			release()
			time.AfterFunc(3*time.Second, func() { testutil.Batch(t, previous, "ip", "link set eth0 down") }) // releases the MAC
			must(t, h.add(t, container, "eth1", "192.0.2.0/24", requested))
			after, _, _, err := h.client.Attachment(t.Context(), id)
			must(t, err)
			if !slices.Equal(before.Addresses, after.Addresses) {
				t.Errorf("addresses %s, before the restart %s", after.Addresses, before.Addresses)
			}

			if requested == "" {
				return
			}
			release()
			var coded interface{ CNICode() uint }
			if err := h.add(t, testutil.NewNetns(t), "eth1", "192.0.2.0/24", requested); !errors.As(err, &coded) || coded.CNICode() != ipam.CodeTryAgainLater {
				t.Errorf("while the link exists: %v", err)
			}
			list, err := h.client.Addresses(t.Context())
			must(t, err)
			if i := slices.IndexFunc(list, func(r ipam.AddressRecord) bool { return r.State == ipam.Quarantined }); i >= 0 {
				t.Errorf("in quarantine: %+v", list[i])
			}
		})
	}
}

// TestRetryPauses: an ADD that waits for the kernel to delete a namespace rarely takes the lock that the kernel needs for that.
func TestRetryPauses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tries, start := 0, time.Now()
		err := retryWhile(rtnl.ErrMACInUse, func() error { tries++; return rtnl.ErrMACInUse })
		if took := time.Since(start); !errors.Is(err, rtnl.ErrMACInUse) || took < 10*time.Second || took > 11*time.Second || tries > 50 {
			t.Errorf("%v after %d tries in %s", err, tries, took)
		}
	})
}

// The kernel announces a MAC that a later plugin sets, and CHECK accepts an on-link route that another IPAM plugin returned with the
// gateway 0.0.0.0.
func TestOtherPlugins(t *testing.T) {
	h, container := newOwnHost(t), testutil.NewNetns(t)
	must(t, h.add(t, container, "eth1", "192.0.2.0/24", "192.0.2.10"))
	if got := testutil.Exec(t, container, "cat", "/proc/sys/net/ipv4/conf/eth0/arp_notify"); got != "1\n" {
		t.Errorf("arp_notify is %s", got)
	}
	testutil.Batch(t, container, "ip", "route add 10.8.0.0/16 dev eth0")
	k, err := rtnl.OpenAt(container.Fd())
	must(t, err)
	defer k.Close()
	l, err := k.LinkByName("eth0")
	must(t, err)
	must(t, checkRoutes(k, l, []*types.Route{{Dst: net.IPNet{IP: net.IPv4(10, 8, 0, 0).To4(), Mask: net.CIDRMask(16, 32)}, GW: net.IPv4zero}}))
}

// A container with an IPv6 address reaches itself if IPv6 is off by default, and keeps the address when its interface goes down.
func TestAddIPv6(t *testing.T) {
	h, container := newOwnHost(t), testutil.NewNetns(t)
	testutil.Exec(t, container, "sysctl", "-qw", "net.ipv6.conf.all.disable_ipv6=1", "net.ipv6.conf.default.disable_ipv6=1")
	testutil.Batch(t, container, "ip", "link set lo up")
	must(t, h.add(t, container, "eth1", "2001:db8::/64", "2001:db8::10"))
	testutil.Batch(t, container, "ip", "link set eth0 down\nlink set eth0 up")
	for _, addr := range []string{"::1", "2001:db8::10"} {
		testutil.Exec(t, container, "ping", "-n", "-q", "-c", "1", "-w", "10", addr)
	}
}
