package cni_test

import (
	"encoding/json"
	"testing"

	"github.com/containernetworking/cni/libcni"
	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// The three ways to request addresses, in order of precedence. Range sets without a
// request allocate any address.
func TestRequestedAddresses(t *testing.T) {
	t.Parallel()
	capable := e2etest.Keys{"capabilities": e2etest.Keys{"ips": true, "mac": true}}
	tests := []struct {
		name string
		conf e2etest.Keys
		rt   libcni.RuntimeConf
		want []string
	}{
		{name: "none", want: []string{"192.0.2.10", "2001:db8::10"}},
		{name: "runtimeConfig", conf: capable,
			rt:   libcni.RuntimeConf{CapabilityArgs: map[string]any{"ips": []string{"192.0.2.15", "2001:db8::16"}}},
			want: []string{"192.0.2.15", "2001:db8::16"}},
		{name: "runtimeConfig, other order and with lengths", conf: capable,
			rt:   libcni.RuntimeConf{CapabilityArgs: map[string]any{"ips": []string{"2001:db8::16/64", "192.0.2.15/24"}}},
			want: []string{"192.0.2.15", "2001:db8::16"}},
		{name: "runtimeConfig, one family", conf: capable,
			rt:   libcni.RuntimeConf{CapabilityArgs: map[string]any{"ips": []string{"2001:db8::16"}}},
			want: []string{"192.0.2.10", "2001:db8::16"}},
		{name: "runtimeConfig without the capability",
			rt:   libcni.RuntimeConf{CapabilityArgs: map[string]any{"ips": []string{"192.0.2.15"}}},
			want: []string{"192.0.2.10", "2001:db8::10"}},
		{name: "args.cni.ips", conf: e2etest.Keys{"args": e2etest.Keys{"cni": e2etest.Keys{"ips": []string{"192.0.2.17", "2001:db8::17"}}}},
			want: []string{"192.0.2.17", "2001:db8::17"}},
		{name: "CNI_ARGS IP", rt: libcni.RuntimeConf{Args: [][2]string{{"IP", "192.0.2.18"}}},
			want: []string{"192.0.2.18", "2001:db8::10"}},
		{name: "CNI_ARGS IP with both families, as Multus sends it",
			rt: libcni.RuntimeConf{Args: [][2]string{{"IgnoreUnknown", "true"}, {"K8S_POD_NAMESPACE", "default"}, {"K8S_POD_NAME", "p"},
				{"K8S_POD_INFRA_CONTAINER_ID", "x=y"}, {"IP", "192.0.2.18,2001:db8::18"}}},
			want: []string{"192.0.2.18", "2001:db8::18"}},
		{name: "the same, three times", conf: e2etest.Keys{"capabilities": e2etest.Keys{"ips": true}, "args": e2etest.Keys{"cni": e2etest.Keys{"ips": []string{"192.0.2.19"}}}},
			rt: libcni.RuntimeConf{CapabilityArgs: map[string]any{"ips": []string{"192.0.2.19/24"}},
				Args: [][2]string{{"IP", "192.0.2.19"}}},
			want: []string{"192.0.2.19", "2001:db8::10"}},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			a := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours), Conf: e2etest.Conf(t, h, test.conf)}
			a.Namespace, a.Runtime = e2etest.NewContainer(t, h, "c1")
			a.Runtime.Args, a.Runtime.CapabilityArgs = append(test.rt.Args, [2]string{"K8S_POD_UID", "uid"}), test.rt.CapabilityArgs
			for _, nth := range []string{"first", "repeated"} {
				a.Add()
				if diff := cmp.Diff(test.want, e2etest.Strings(a.Addrs)); diff != "" {
					t.Errorf("%s ADD (-want +got):\n%s", nth, diff)
				}
			}
			if all := e2etest.ReadRecords(t, h).Attachments; len(all) != 1 || all[0].PodUID != "uid" {
				t.Errorf("the ledger has %+v, want the UID of the pod", all)
			}
			a.Del()
			// The previous owner gets its address back at once, despite the cooldown.
			a.Add()
			if diff := cmp.Diff(test.want, e2etest.Strings(a.Addrs)); diff != "" {
				t.Errorf("ADD after DEL (-want +got):\n%s", diff)
			}
		})
	}
}

// Containers have different addresses. A released address is not allocated to the next
// container while the pool has others.
func TestAddressesRest(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	c1, c2 := e2etest.Attach(t, h, "c1", e2etest.Conf(t, h, nil)), e2etest.Attach(t, h, "c2", e2etest.Conf(t, h, nil))
	c1.Del()
	c3 := e2etest.Attach(t, h, "c3", e2etest.Conf(t, h, nil))
	got := [][]string{e2etest.Strings(c1.Addrs), e2etest.Strings(c2.Addrs), e2etest.Strings(c3.Addrs)}
	want := [][]string{{"192.0.2.10", "2001:db8::10"}, {"192.0.2.11", "2001:db8::11"}, {"192.0.2.12", "2001:db8::12"}}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("addresses (-want +got):\n%s", diff)
	}
}

// A pool can be used to its last address. An address in cooldown is allocated if it is
// the only one left.
func TestPoolToTheLast(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	cni, conf := h.CNI(e2etest.Ours), e2etest.Conf(t, h, e2etest.Keys{"ipam": e2etest.OneAddress("")})
	_, rt1 := e2etest.NewContainer(t, h, "c1")
	_, rt2 := e2etest.NewContainer(t, h, "c2")
	add := func(rt *libcni.RuntimeConf) error {
		_, err := cni.Add(t.Context(), conf, rt)
		return err
	}
	e2etest.WantOK(t, "ADD c1", add(rt1))
	e2etest.WantError(t, add(rt2), e2etest.CodeTryAgain, `"lan"`, "192.0.2.10", "1 usable, 1 are allocated, 0 in cooldown")
	e2etest.WantOK(t, "DEL c1", cni.Del(t.Context(), conf, rt1))
	e2etest.WantOK(t, "ADD c2", add(rt2))
	e2etest.WantError(t, add(rt1), e2etest.CodeTryAgain, "1 usable, 1 are allocated")
}

// Two containers on two hosts get addresses of both families. They are unique, and
// neither excluded nor the gateway.
func TestDualStack(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	conf := e2etest.Keys{"ipam": json.RawMessage(`{"type": "underlay", "ranges": [
		[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.30", "rangeEnd": "192.0.2.39", "gateway": "192.0.2.30", "exclude": ["192.0.2.31-192.0.2.32"]}],
		[{"subnet": "2001:db8::/64", "rangeStart": "2001:db8::30", "gateway": "2001:db8::30", "exclude": ["2001:db8::30/126"]}]]}`)}
	c1 := e2etest.Attach(t, b.H1, "c1", e2etest.Conf(t, b.H1, conf))
	if diff := cmp.Diff([]string{"192.0.2.33", "2001:db8::34"}, e2etest.Strings(c1.Addrs)); diff != "" {
		t.Errorf("addresses (-want +got):\n%s", diff)
	}
	c2 := e2etest.Attach(t, b.H2, "c2", e2etest.Conf(t, b.H2, nil))
	e2etest.PingBoth(t, c1.Station, c2.Station)
}
