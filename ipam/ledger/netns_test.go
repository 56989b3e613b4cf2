package ledger

import (
	"fmt"
	"io"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// container is a process in its own network namespace.
type container struct {
	*netns.NS
	ipam.Netns
	process *exec.Cmd
	stdin   io.Closer
}

func newContainer(t *testing.T) *container {
	t.Helper()
	testutil.RequireRoot(t)
	c := &container{process: exec.Command("unshare", "--net", "sh", "-c", "echo ready; exec cat")}
	stdin, err := c.process.StdinPipe()
	must(t, err)
	stdout, err := c.process.StdoutPipe()
	must(t, err)
	must(t, c.process.Start())
	c.stdin = stdin
	t.Cleanup(c.stop)
	_, err = stdout.Read(make([]byte, 16))
	must(t, err)
	c.NS, err = netns.Open(fmt.Sprintf("/proc/%d/ns/net", c.process.Process.Pid))
	must(t, err)
	t.Cleanup(func() { _ = c.Close() })
	c.Netns = NetnsRef(c.NS)
	return c
}

// stop kills the process. The namespace is deleted once the handle is closed, too.
func (c *container) stop() {
	if c.stdin.Close() == nil {
		_ = c.process.Wait()
	}
}

// TestDiscover: a rebuilt ledger has the addresses of real containers and does not
// allocate them again.
func TestDiscover(t *testing.T) {
	t.Parallel()
	host := testutil.NewNetns(t)
	a, b, bridged, other := newContainer(t), newContainer(t), newContainer(t), newContainer(t)
	move := func(link string, c *container) string {
		return "link set " + link + fmt.Sprintf(" netns %d\n", c.process.Process.Pid)
	}
	testutil.Batch(t, host, "ip", `link add eth1 type veth peer name wire
link add eth2 type veth peer name wire2
link set eth1 up
link set eth2 up
link add m1 link eth1 address 02:00:00:00:00:01 type macvlan mode bridge
link add m2 link eth2 address 02:00:00:00:00:02 type macvlan mode bridge
link add v1 type veth peer name v2
`+move("m1", a)+move("m2", b)+move("v2", bridged))
	testutil.Batch(t, a.NS, "ip", "link set m1 name eth0\nlink set eth0 alias "+Alias(att("a"), "", ipam.SharedResources{NetworkObject: "pods", Masquerade: true})+`
addr add 10.0.0.2/24 dev eth0
addr add 2001:db8::2/64 dev eth0
addr add 2001:db8::9/64 dev eth0 valid_lft 3600 preferred_lft 3600
link set eth0 up
`)
	testutil.Batch(t, b.NS, "ip", "link set m2 name eth0\nlink set eth0 alias "+Alias(att("b"), "acme", ipam.SharedResources{})+`
addr add 10.0.0.2/24 dev eth0
link set eth0 up
`)
	testutil.Batch(t, bridged.NS, "ip", "addr add 10.0.0.3/24 dev v2\n")
	// A container of another host.
	testutil.Batch(t, other.NS, "ip", "link add eth0 type veth peer name wire\nlink set eth0 alias "+Alias(att("other"), "", ipam.SharedResources{})+"\naddr add 10.0.0.4/24 dev eth0\n")

	s := newScene(t, `{"ranges":[[{"subnet":"10.0.0.0/24"}],[{"subnet":"2001:db8::/64"}]]}`)
	o := s.o
	o.Discover = func() (found []ipam.DiscoveredAttachment, err error) {
		err = host.Do(func() (err error) { found, err = Discover(o.RunDir); return err })
		return found, err
	}
	s.Ledger = New(o)
	s.want(s.add("new"), "10.0.0.4 2001:db8::3")
	got, err := s.Attachments(t.Context(), "lan")
	must(t, err)
	want := []ipam.AttachmentRecord{
		{Attachment: att("a"), Netns: a.Netns, MAC: "02:00:00:00:00:01", Pool: "lan", Shared: ipam.SharedResources{NetworkObject: "pods", Masquerade: true},
			Addresses: []netip.Addr{netip.MustParseAddr("10.0.0.2"), netip.MustParseAddr("2001:db8::2")}},
		{Attachment: att("b"), Netns: b.Netns, MAC: "02:00:00:00:00:02", Pool: "lan", Tenant: "acme",
			Addresses: []netip.Addr{netip.MustParseAddr("10.0.0.2")}},
		{Attachment: att("new"), Runtime: "ctr", Netns: request(s.p, "new").Netns, Pool: "lan", Addresses: []netip.Addr{netip.MustParseAddr("10.0.0.4"), netip.MustParseAddr("2001:db8::3")}},
	}
	for i := range got {
		got[i].Since = time.Time{}
	}
	if diff := cmp.Diff(want, got, byValue); diff != "" {
		t.Errorf("attachments (-want +got):\n%s", diff)
	}
	unknown, err := s.Attachments(t.Context(), "unknown")
	must(t, err)
	if !slices.ContainsFunc(unknown, func(r ipam.AttachmentRecord) bool {
		return IsUnknown(r.Attachment) && r.Netns == bridged.Netns && fmt.Sprint(r.Addresses) == "[10.0.0.3]"
	}) {
		t.Errorf("without an alias: %+v", unknown)
	}
}

// With linkInContainer, the index of a link's parent says nothing about the links of the host.
func TestDiscoverParentInContainer(t *testing.T) {
	t.Parallel()
	h := &host{links: map[int]rtnl.Link{7: {Index: 7, Name: "eth1"}}}
	l := rtnl.Link{Kind: "ipvlan", Mode: "l2", Parent: 7}
	if got := h.shared(l, nil); !got.IsEmpty() {
		t.Errorf("parent in the container: %+v", got)
	}
	l.ParentNetnsID = new(int32)
	if got := h.shared(l, nil); got.Parent != "eth1" {
		t.Errorf("parent on the host: %+v", got)
	}
}

// TestCollectLeaks: a container's addresses are released if its namespace was missing at
// two checks, but not if only its path is missing. Not parallel: the kernel may give the inode of the
// missing namespace to one of another test, and a check that sees that one end decides nothing.
func TestCollectLeaks(t *testing.T) {
	s := newScene(t, `{"subnet":"10.0.0.0/24"}`)
	lives, ends, held := newContainer(t), newContainer(t), newContainer(t)
	in := func(n ipam.Netns) func(*ipam.AllocateRequest) {
		return func(r *ipam.AllocateRequest) { r.Netns = n }
	}
	s.add("lives", in(lives.Netns))
	s.add("ends", in(ends.Netns))
	s.add("held", in(held.Netns))
	s.add("unknown", in(ipam.Netns{Path: "/run/netns/x"}))
	reused := lives.Netns // the kernel reused its inode
	reused.Path, reused.Cookie = "/run/netns/reused", reused.Cookie+1<<40
	s.add("reused", in(reused))
	reused.Path = lives.Netns.Path // even the path leads to another namespace now
	s.add("samepath", in(reused))
	ends.stop()
	must(t, ends.Close())
	held.stop() // only this test's file descriptor keeps the namespace
	testutil.Eventually(t, "the end of a namespace", func() bool {
		missing, _, err := FindMissing([]ipam.AttachmentRecord{{Attachment: att("ends"), Netns: ends.Netns}})
		return err == nil && missing[att("ends")]
	})
	collect := func(missing int, released string) {
		t.Helper()
		report, err := s.CollectLeaks(t.Context(), "lan")
		if err != nil || report.Missing != missing || report.SkipReason != "" || containers(report.Released) != released+"|" {
			t.Errorf("%+v, %v; want %d missing and %s released", report, err, missing, released)
		}
	}
	collect(3, "")
	s.c.add(minMissingTime - time.Second)
	collect(3, "")
	s.c.add(time.Second)
	collect(3, "endsreusedsamepath")
	collect(0, "")
	if report, err := s.CollectLeaks(t.Context(), "other"); err != nil || report.Missing != 0 {
		t.Errorf("another pool: %+v, %v", report, err)
	}
	s.states("10.0.0.2 allocated lives", "10.0.0.3 cooldown ends", "10.0.0.4 allocated held", "10.0.0.5 allocated unknown", "10.0.0.6 cooldown reused", "10.0.0.7 cooldown samepath")
}

// TestDropUncertain: if processes are not visible, a report that most containers ended at
// the same time is ignored, unless the names of their namespaces were removed.
func TestDropUncertain(t *testing.T) {
	t.Parallel()
	names := t.TempDir()
	for _, tt := range []struct {
		name, folder string
		file         bool // remains of the name if only the mount is not visible
		want         bool
	}{
		{"names removed", names, false, true},
		{"mounts out of sight", names, true, false},
		{"directory not visible", filepath.Join(names, "none"), false, false},
		{"another file system", "/proc", false, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			s := newScene(t, "")
			s.add("a")
			var candidates []ipam.AttachmentRecord
			missing := map[ipam.AttachmentID]bool{}
			for i := range 9 {
				r := ipam.AttachmentRecord{Attachment: att(string(rune('a' + i)))}
				r.Netns.Path = filepath.Join(tt.folder, r.Attachment.ContainerID)
				if tt.file {
					must(t, os.WriteFile(r.Netns.Path, nil, 0o600))
				}
				candidates, missing[r.Attachment] = append(candidates, r), true
			}
			reason := s.dropUncertain(candidates, missing)
			if believed := len(missing) == 9; believed != tt.want || believed != (reason == "") {
				t.Errorf("%d of 9 are believed to be missing; %q", len(missing), reason)
			}
		})
	}
}
