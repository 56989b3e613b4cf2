package e2etest

import (
	"net/netip"
	"os"
	"path/filepath"
	"testing"

	"github.com/containernetworking/cni/libcni"
	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// Attachment is a container on the network, with the arguments of its DEL.
type Attachment struct {
	Station
	T       *testing.T
	CNI     *lab.CNI
	Conf    string
	Runtime *libcni.RuntimeConf
}

// Attach creates a container and runs ADD. args are the pairs of CNI_ARGS.
func Attach(t *testing.T, h *lab.Host, name, conf string, args ...[2]string) *Attachment {
	t.Helper()
	a := &Attachment{T: t, CNI: h.CNI(Ours), Conf: conf}
	a.Namespace, a.Runtime = NewContainer(t, h, name)
	a.Runtime.Args = args
	a.Add()
	return a
}

// NewContainer creates a container without an interface.
func NewContainer(t *testing.T, h *lab.Host, name string) (*lab.Namespace, *libcni.RuntimeConf) {
	t.Helper()
	c, err := h.AddContainer(t.Context(), name)
	if err != nil {
		t.Fatal(err)
	}
	return c.Namespace, c.Runtime()
}

// Add runs ADD and checks that the container gets one address of each family.
func (a *Attachment) Add() {
	a.T.Helper()
	a.AddAny()
	if len(a.Addrs) != 2 || a.Addrs[0].Is4() == a.Addrs[1].Is4() {
		a.T.Fatalf("ADD %s: addresses %v, want one of each family", a.ID, a.Addrs)
	}
}

// AddAny runs ADD and accepts any number of addresses.
func (a *Attachment) AddAny() {
	a.T.Helper()
	result, err := a.CNI.Add(a.T.Context(), a.Conf, a.Runtime)
	if err != nil {
		a.T.Fatalf("ADD %s: %v", a.ID, err)
	}
	a.Addrs = nil
	for _, ip := range result.IPs {
		addr, _ := netip.AddrFromSlice(ip.Address.IP)
		a.Addrs = append(a.Addrs, addr.Unmap())
	}
	a.MAC = MustLink(a.T, a.Namespace, "eth0").MAC
}

// Del runs DEL and checks that the link is gone.
func (a *Attachment) Del() {
	a.T.Helper()
	if err := a.CNI.Del(a.T.Context(), a.Conf, a.Runtime); err != nil {
		a.T.Fatalf("DEL %s: %v", a.ID, err)
	}
	WantNoLink(a.T, a.Namespace)
}

// Again runs DEL, then ADD with another configuration.
func (a *Attachment) Again(conf string) {
	a.T.Helper()
	a.Del()
	a.Conf = conf
	a.Add()
}

// DelTwice runs DEL twice and checks after each that nothing is left. gone means that the
// container's namespace does not exist.
func (a *Attachment) DelTwice(h *lab.Host, gone bool) {
	a.T.Helper()
	for _, nth := range []string{"first", "second"} {
		WantOK(a.T, nth+" DEL", a.CNI.Del(a.T.Context(), a.Conf, a.Runtime))
		if !gone {
			WantNoLink(a.T, a.Namespace)
		}
		WantNothingHeld(a.T, h)
	}
}

// Forgotten are arguments that a runtime may have lost by the time of the DEL.
var Forgotten = map[string]func(*testing.T, *lab.Host, *Attachment){
	"no CNI_NETNS": func(_ *testing.T, _ *lab.Host, a *Attachment) { a.Runtime.NetNS = "" },
	"netns is gone": func(t *testing.T, h *lab.Host, a *Attachment) {
		Exec(t, h.Namespace, "ip", "netns", "delete", a.ID)
	},
	"no prevResult": func(_ *testing.T, h *lab.Host, a *Attachment) { a.Forget(h) },
}

// Forget removes libcni's cached result of the ADD.
func (a *Attachment) Forget(h *lab.Host) {
	a.T.Helper()
	cache := filepath.Join(filepath.Dir(h.DataDir), "cache")
	if _, err := os.Stat(cache); err != nil {
		a.T.Fatal(err)
	}
	if err := os.RemoveAll(cache); err != nil {
		a.T.Fatal(err)
	}
}

// AttachAny is Attach for any number of addresses, with Ours as the default plugin
// directory.
func AttachAny(t *testing.T, h *lab.Host, name, conf string, bin ...string) (*Attachment, *current.Result) {
	t.Helper()
	if len(bin) == 0 {
		bin = []string{Ours}
	}
	a := &Attachment{T: t, CNI: h.CNI(bin...), Conf: conf}
	a.Namespace, a.Runtime = NewContainer(t, h, name)
	result, err := a.CNI.Add(t.Context(), conf, a.Runtime)
	if err != nil {
		t.Fatalf("ADD %s: %v", a.ID, err)
	}
	for _, ip := range result.IPs {
		addr, _ := netip.AddrFromSlice(ip.Address.IP)
		a.Addrs = append(a.Addrs, addr.Unmap())
	}
	a.MAC = MustLink(t, a.Namespace, "eth0").MAC
	return a, result
}

// WantDenied checks that ADD fails with the code and texts, and changes nothing.
func WantDenied(t *testing.T, h *lab.Host, name, conf string, code uint, texts ...string) {
	t.Helper()
	n, rt := NewContainer(t, h, name)
	before := RemainsOf(t, h)
	_, err := h.CNI(Ours, Reference).Add(t.Context(), conf, rt)
	WantError(t, err, code, texts...)
	WantNoLink(t, n)
	WantUndone(t, before, RemainsOf(t, h))
}
