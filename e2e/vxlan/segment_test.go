package vxlan_test

import (
	"encoding/json"
	"maps"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestSegmentApart: two tenants use the same subnet in separate segments of one host.
// Containers of one tenant reach each other, and no unicast, broadcast or multicast frame
// passes between the segments.
func TestSegmentApart(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	before := e2etest.HostLinks(t, h)
	red, blue := e2etest.TenantConf(t, "red", 5001, nil), e2etest.TenantConf(t, "blue", 5002, nil)
	r1, r2 := e2etest.Attach(t, h, "r1", red), e2etest.Attach(t, h, "r2", red)
	b1, b2 := e2etest.Attach(t, h, "b1", blue), e2etest.Attach(t, h, "b2", blue)
	wantSegments(t, h, 5001, 5002)
	for _, mtu := range []int{e2etest.MustLink(t, r1.Namespace, "eth0").MTU, e2etest.MustLink(t, h.Namespace, "lg5001").MTU} {
		if mtu != 1450 {
			t.Errorf("MTU %d, want 1500 minus the VXLAN header", mtu)
		}
	}
	e2etest.PingBoth(t, r1.Station, r2.Station)
	e2etest.PingBoth(t, b1.Station, b2.Station)
	e2etest.WantIsolated(t, r1.Station, b1.Station)
	e2etest.WantIsolated(t, r2.Station, b2.Station)

	same, other := captureIn(t, r2), captureIn(t, b2)
	for _, frame := range e2etest.SendBroadcast(t, r1.Station, "eth0") {
		e2etest.WaitFrame(t, same, frame)
	}
	_, _ = r1.Ping(t.Context(), unusedAddr, time.Second) // sends an ARP request without a reply
	if !asked(same, unusedAddr) {
		t.Errorf("%s did not receive the ARP request for %s", r2.ID, unusedAddr)
	}
	for _, f := range other.Close() {
		if strings.Contains(f.String(), r1.MAC) || strings.Contains(f.String(), unusedAddr.String()) {
			t.Errorf("%s received a frame of %s: %s", b2.ID, r1.ID, f)
		}
	}

	for _, a := range []*e2etest.Attachment{r1, r2, b1, b2} {
		e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
	}
	r1.Del()
	wantSegments(t, h, 5001, 5002)
	e2etest.Reaches(t, b1.Station, b2.Station)
	r2.Del()
	wantSegments(t, h, 5002)
	b1.Del()
	b2.Del()
	e2etest.WantNothing(t, h, before, r1.Namespace, r2.Namespace, b1.Namespace, b2.Namespace)
}

func captureIn(t *testing.T, a *e2etest.Attachment) *lab.Capture {
	t.Helper()
	c, err := a.Capture(t.Context(), "eth0")
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// TestSegmentQuiet: the datastore has the owner of each address in a segment, so ADD
// neither probes nor announces addresses by default.
func TestSegmentQuiet(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	a := e2etest.Attach(t, h, "c1", e2etest.TenantConf(t, "red", 5001, nil))
	for _, test := range []struct {
		name   string
		more   e2etest.Keys
		silent bool
	}{
		{"by default", nil, true},
		{"off", e2etest.Keys{"conflictDetection": "off"}, true},
		{"fast", e2etest.Keys{"conflictDetection": "fast"}, false},
		{"another's addresses", e2etest.Keys{"ipam": json.RawMessage(`{"type": "host-local", "dataDir": "` + t.TempDir() + `",
			"ranges": [[{"subnet": "10.8.0.0/24"}], [{"subnet": "fd08::/64"}]]}`)}, false},
	} {
		capture := captureIn(t, a)
		b := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours, e2etest.Reference), Conf: e2etest.TenantConf(t, "red", 5001, test.more)}
		b.Namespace, b.Runtime = e2etest.NewContainer(t, h, "c"+strings.ReplaceAll(test.name[:3], " ", ""))
		b.Add()
		time.Sleep(50 * time.Millisecond)
		seen := false
		for _, f := range capture.Close() {
			seen = seen || strings.Contains(f.String(), b.Addrs[0].String())
		}
		if seen == test.silent {
			t.Errorf("%s: frames about %s: %v", test.name, b.Addrs[0], seen)
		}
		b.Del()
	}
}

// TestSegmentResult: vxlan's result has the segment veth as the parent for the next
// plugin, and the ledger records the users of the segment.
func TestSegmentResult(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	_, rt := e2etest.NewContainer(t, h, "c1")
	alone := e2etest.SegmentKeys(5001, e2etest.Keys{"cniVersion": "1.1.0", "name": "red", "mtu": 1400, "port": 4789})
	text, err := json.Marshal(alone)
	if err != nil {
		t.Fatal(err)
	}
	var first string
	for range 2 { // the second one is a repeated ADD
		out, err := e2etest.Call{Verb: "ADD", Plugin: "vxlan", Runtime: rt}.Run(t, h, string(text))
		if err != nil {
			t.Fatal(err)
		}
		var res current.Result
		if err := json.Unmarshal(out, &res); err != nil {
			t.Fatal(err)
		}
		veth := e2etest.MustLink(t, h.Namespace, "lg5001")
		if len(res.Interfaces) != 1 || len(res.IPs) != 0 || *res.Interfaces[0] != (current.Interface{Name: "lg5001", Mac: veth.MAC, Mtu: 1400}) {
			t.Errorf("result: %s, the segment veth is %+v", out, veth)
		}
		if first != "" && first != string(out) {
			t.Errorf("the second ADD returned %s, the first %s", out, first)
		}
		first = string(out)
	}
	if device := e2etest.Exec(t, h.Namespace, "ip", "-d", "link", "show", "vx5001"); !strings.Contains(device, "vxlan id 5001 local 192.0.2.1 dev eth1") || !strings.Contains(device, "dstport 4789") {
		t.Errorf("device: %s", device)
	}
	c2 := e2etest.Attach(t, h, "c2", strings.Replace(e2etest.TenantConf(t, "red", 5001, nil), `"mode":"segment"`, `"mode":"segment","port":4789`, 1))
	if mtu := e2etest.MustLink(t, c2.Namespace, "eth0").MTU; mtu != 1400 {
		t.Errorf("MTU %d, want the segment's 1400", mtu)
	}
	segments := map[string]int{}
	for _, a := range e2etest.ReadRecords(t, h).Attachments {
		if a.Shared.Segment.VNI != 5001 {
			t.Errorf("record %+v", a)
		}
		segments[a.Attachment.Network+" "+a.Shared.Parent] += a.Shared.Segment.Port
	}
	if segments["red/vxlan eth1"] != 2*4789 || segments["red lg5001"] != 0 || len(segments) != 2 {
		t.Errorf("ledger records: %v", segments)
	}
	c2.Del()
	_, err = e2etest.Call{Verb: "DEL", Plugin: "vxlan", Runtime: rt}.Run(t, h, string(text))
	e2etest.WantOK(t, "DEL", err)
	wantSegments(t, h)
}

// TestSegmentStorm: many containers join one segment concurrently, and leave it.
func TestSegmentStorm(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	before := e2etest.HostLinks(t, h)
	const n = 8
	all := make([]*e2etest.Attachment, n)
	for i := range all {
		a := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours), Conf: e2etest.TenantConf(t, "red", 5001, nil)}
		a.Namespace, a.Runtime = e2etest.NewContainer(t, h, "c"+string(rune('1'+i)))
		all[i] = a
	}
	for range 3 {
		each(t, all, func(a *e2etest.Attachment) error {
			_, err := a.CNI.Add(t.Context(), a.Conf, a.Runtime)
			return err
		})
		wantSegments(t, h, 5001)
		// Half of them leave while the other half are added again.
		each(t, all, func(a *e2etest.Attachment) error {
			if a.ID > all[n/2].ID {
				_, err := a.CNI.Add(t.Context(), a.Conf, a.Runtime)
				return err
			}
			return a.CNI.Del(t.Context(), a.Conf, a.Runtime)
		})
		wantSegments(t, h, 5001)
		each(t, all, func(a *e2etest.Attachment) error { return a.CNI.Del(t.Context(), a.Conf, a.Runtime) })
		e2etest.WantNothing(t, h, before)
	}
}

func each(t *testing.T, all []*e2etest.Attachment, do func(*e2etest.Attachment) error) {
	t.Helper()
	var wg sync.WaitGroup
	for _, a := range all {
		wg.Go(func() {
			if err := do(a); err != nil {
				t.Errorf("%s: %v", a.ID, err)
			}
		})
	}
	wg.Wait()
	if t.Failed() {
		t.FailNow()
	}
}

// DEL succeeds whatever was deleted before, and leaves nothing. It does not touch the
// segments of other networks.
func TestSegmentDel(t *testing.T) {
	t.Parallel()
	tests := map[string]func(t *testing.T, h *lab.Host, c *e2etest.Attachment){
		"master changed": func(_ *testing.T, _ *lab.Host, c *e2etest.Attachment) {
			c.Conf = strings.Replace(c.Conf, `"master":"eth1"`, `"master":"gone0"`, 1)
		},
		"vni changed": func(_ *testing.T, _ *lab.Host, c *e2etest.Attachment) {
			c.Conf = strings.Replace(c.Conf, `"vni":5001`, `"vni":5002`, 1)
		},
		"mode is invalid": func(_ *testing.T, _ *lab.Host, c *e2etest.Attachment) {
			c.Conf = strings.Replace(c.Conf, `"mode":"segment"`, `"mode":"?"`, 1)
		},
		"segment veth is gone": func(t *testing.T, h *lab.Host, _ *e2etest.Attachment) {
			e2etest.Exec(t, h.Namespace, "ip", "link", "delete", "lg5001")
		},
		"device is gone": func(t *testing.T, h *lab.Host, _ *e2etest.Attachment) {
			e2etest.Exec(t, h.Namespace, "ip", "link", "delete", "vx5001")
		},
		"run directory is gone": func(t *testing.T, h *lab.Host, _ *e2etest.Attachment) { // as after a reboot
			for _, l := range []string{"lg5001", "vx5001", "br5001"} {
				e2etest.Exec(t, h.Namespace, "ip", "link", "delete", l)
			}
			e2etest.WantOK(t, "forget", os.RemoveAll(h.RunDir))
		},
	}
	maps.Copy(tests, e2etest.Forgotten)
	for name, spoil := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			other := e2etest.Attach(t, h, "c2", e2etest.TenantConf(t, "blue", 5002, nil))
			c := e2etest.Attach(t, h, "c1", e2etest.TenantConf(t, "red", 5001, nil))
			spoil(t, h, c)
			for range 2 {
				e2etest.WantOK(t, "DEL", c.CNI.Del(t.Context(), c.Conf, c.Runtime))
			}
			wantSegments(t, h, 5002)
			other.Del()
			e2etest.WantNothingHeld(t, h)
			wantSegments(t, h)
		})
	}
}
