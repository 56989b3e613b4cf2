package cni_test

import (
	"encoding/json"
	"maps"
	"net/netip"
	"slices"
	"testing"

	"github.com/containernetworking/cni/pkg/types"
	current "github.com/containernetworking/cni/pkg/types/100"
	"github.com/containernetworking/cni/pkg/version"
	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// TestVersions runs each verb with each CNI version, for the main plugin and for the IPAM
// plugin alone. If the version does not have the verb, the plugin returns code 1 and
// changes nothing.
func TestVersions(t *testing.T) {
	t.Parallel()
	tests := []struct {
		version string
		check   bool // the version has CHECK
		gc      bool // the version has GC and STATUS
	}{
		{version: "0.1.0"},
		{version: "0.2.0"},
		{version: "0.3.0"},
		{version: "0.3.1"},
		{version: "0.4.0", check: true},
		{version: "1.0.0", check: true},
		{version: "1.1.0", check: true, gc: true},
	}
	for _, plugin := range []string{"macvlan", "underlay"} {
		for _, test := range tests {
			t.Run(plugin+" "+test.version, func(t *testing.T) {
				t.Parallel()
				h := e2etest.OneHost(t)
				n, rt := e2etest.NewContainer(t, h, "c1")
				do := func(verb string, more e2etest.Keys) ([]byte, error) {
					all := e2etest.Keys{"cniVersion": test.version}
					maps.Copy(all, more)
					return e2etest.Call{Verb: verb, Plugin: plugin, Runtime: rt}.Run(t, h, e2etest.Conf(t, h, all))
				}

				said, err := do("VERSION", nil)
				e2etest.WantOK(t, "VERSION", err)
				info, err := new(version.PluginDecoder).Decode(said)
				if err != nil || !slices.Contains(info.SupportedVersions(), test.version) {
					t.Errorf("VERSION: %s, %v; want %s among them", said, err, test.version)
				}

				status := func() {
					_, err := do("STATUS", nil)
					wantAt(t, "STATUS", test.gc, err)
				}
				status()

				printed, err := do("ADD", nil)
				e2etest.WantOK(t, "ADD", err)
				wantResult(t, printed, test.version)
				before := e2etest.StateOf(t, h, n)
				if len(before.Books.Addresses) != 2 {
					t.Errorf("%d addresses in the ledger after ADD, want 2", len(before.Books.Addresses))
				}

				again, err := do("ADD", nil)
				e2etest.WantOK(t, "ADD again", err)
				if diff := cmp.Diff(string(printed), string(again)); diff != "" {
					t.Errorf("ADD again (-first +second):\n%s", diff)
				}

				_, err = do("CHECK", e2etest.Keys{"prevResult": json.RawMessage(printed)})
				wantAt(t, "CHECK", test.check, err)
				_, err = do("GC", e2etest.Keys{"cni.dev/valid-attachments": []types.GCAttachment{{ContainerID: rt.ContainerID, IfName: rt.IfName}}})
				wantAt(t, "GC", test.gc, err)
				status()
				if held := e2etest.ReadRecords(t, h).Held()[rt.ContainerID]; len(held) != 2 {
					t.Errorf("allocated before DEL: %v, want 2 addresses", held)
				}

				_, err = do("DEL", e2etest.Keys{"prevResult": json.RawMessage(printed)})
				e2etest.WantOK(t, "DEL", err)
				e2etest.WantNoLink(t, n)
				e2etest.WantNothingHeld(t, h)
			})
		}
	}
}

// wantAt checks that the verb succeeds if the version has it, and fails with code 1
// otherwise.
func wantAt(t *testing.T, verb string, has bool, err error) {
	t.Helper()
	if has {
		e2etest.WantOK(t, verb, err)
	} else {
		e2etest.WantError(t, err, e2etest.CodeVersion, verb)
	}
}

// wantResult checks that the plugin printed one result of the version, with both
// addresses.
func wantResult(t *testing.T, printed []byte, want string) {
	t.Helper()
	raw, err := version.NewResult(want, printed)
	if err != nil {
		t.Fatalf("result %s: %v", printed, err)
	}
	if raw.Version() != want {
		t.Errorf("result is of version %q, want %q", raw.Version(), want)
	}
	res, err := current.NewResultFromResult(raw)
	if err != nil {
		t.Fatalf("result %s: %v", printed, err)
	}
	var got []string
	for _, ip := range res.IPs {
		got = append(got, ip.Address.String())
	}
	if diff := cmp.Diff([]string{"192.0.2.10/24", "2001:db8::10/64"}, got); diff != "" {
		t.Errorf("addresses of the result (-want +got):\n%s", diff)
	}
}

// According to the CNI specification, a configuration without cniVersion has version
// 0.1.0.
func TestVersionMissing(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	n, rt := e2etest.NewContainer(t, h, "c1")
	conf := e2etest.Conf(t, h, e2etest.Keys{"cniVersion": ""})
	printed, err := e2etest.Call{Verb: "ADD", Runtime: rt}.Run(t, h, conf)
	e2etest.WantOK(t, "ADD", err)
	wantResult(t, printed, "0.1.0")
	_, err = e2etest.Call{Verb: "DEL", Runtime: rt}.Run(t, h, conf)
	e2etest.WantOK(t, "DEL", err)
	e2etest.WantNoLink(t, n)
	e2etest.WantNothingHeld(t, h)
}

// An unknown version changes nothing.
func TestVersionUnknown(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	n, rt := e2etest.NewContainer(t, h, "c1")
	before := e2etest.StateOf(t, h, n)
	for _, v := range []string{"2.0.0", "1.2.0", "0.5.0"} {
		_, err := e2etest.Call{Verb: "ADD", Runtime: rt}.Run(t, h, e2etest.Conf(t, h, e2etest.Keys{"cniVersion": v}))
		e2etest.WantError(t, err, e2etest.CodeVersion, v)
	}
	e2etest.WantState(t, before, e2etest.StateOf(t, h, n))
}

// TestResult checks the fields of a 1.1.0 result besides the addresses.
func TestResult(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	n, rt := e2etest.NewContainer(t, h, "c1")
	result, err := h.CNI(e2etest.Ours).Add(t.Context(), e2etest.Conf(t, h, e2etest.Keys{"mtu": 1400, "dns": e2etest.Keys{"nameservers": []string{"192.0.2.53"}}}), rt)
	if err != nil {
		t.Fatal(err)
	}
	link := e2etest.MustLink(t, n, "eth0")
	want := []*current.Interface{{Name: "eth0", Mac: link.MAC, Mtu: 1400, Sandbox: rt.NetNS}}
	if diff := cmp.Diff(want, result.Interfaces); diff != "" {
		t.Errorf("interfaces (-want +got):\n%s", diff)
	}
	if diff := cmp.Diff([]string{"192.0.2.53"}, result.DNS.Nameservers); diff != "" {
		t.Errorf("name servers (-want +got):\n%s", diff)
	}
	for i, gateway := range []string{"192.0.2.1", "2001:db8::1"} {
		ip := result.IPs[i]
		if ip.Interface == nil || *ip.Interface != 0 || ip.Gateway.String() != gateway {
			t.Errorf("address %d is %+v, want interface 0 and gateway %s", i, ip, gateway)
		}
	}
	for _, p := range []string{"192.0.2.10/24", "2001:db8::10/64"} {
		if !slices.Contains(link.Addrs, netip.MustParsePrefix(p)) {
			t.Errorf("eth0 has %v, not %s", link.Addrs, p)
		}
	}
	if link.MTU != 1400 || !link.Up || link.Kind != "macvlan" {
		t.Errorf("eth0 is %+v", link)
	}
}
