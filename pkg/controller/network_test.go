package controller

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

const macvlan = "type: Macvlan, macvlan: {parent: eth1}"

// report has a node say for the first generation of networks that they work, unless there is a message.
func (f *fixture) report(node datastore.NodeID, message string, outdated int32, networks ...v1alpha1.Name) {
	f.Helper()
	s, err := f.client.NodeState(f.Context(), node)
	f.must(err)
	s.Status.Networks = nil
	for _, name := range networks {
		s.Status.Networks = append(s.Status.Networks,
			v1alpha1.NodeNetwork{Name: name, ObservedGeneration: 1, Ready: message == "", Message: message, OutdatedPods: outdated})
	}
	_, err = f.client.UpdateNodeStatus(f.Context(), s)
	f.must(err)
}

func (f *fixture) networkStatus(name string) v1alpha1.NetworkStatus {
	f.Helper()
	s := f.get(datastore.NetworkKind, name).AsNetwork().Status
	s.Conditions = nil
	return s
}

func TestNetworkConditions(t *testing.T) {
	run(t, func(f *fixture) {
		k := &fakeKubernetes{definitions: map[string]Definitions{
			"lan": {Usable: true}, "red": {}, "taken": {Err: errors.New("exists already")}, "partly": {Err: errors.New("a quota"), Usable: true}}}
		f.kubernetes = k
		f.put(datastore.PoolKind, "lan", lan)
		f.put(datastore.PoolKind, "overlaps", "ipv4: {ranges: [{subnet: 192.0.2.0/25}]}")
		f.put(datastore.PoolKind, "invalid", "new: 1")
		tests := []struct{ name, spec, want string }{
			{"lan", macvlan + ", ipam: {pool: lan}", "True Ready: "},
			{"overlaps", macvlan + ", ipam: {pool: overlaps}", `False PoolNotReady: pool "overlaps": 192.0.2.1-192.0.2.126 overlaps pool "lan", which is older`},
			{"of-invalid", macvlan + ", ipam: {pool: invalid}", `False PoolNotReady: pool "invalid": spec: unknown field "new"`},
			{"none", macvlan + ", ipam: {pool: none}", `False PoolNotReady: spec.ipam.pool: there is no valid pool "none"; create it first`},
			{"newer", macvlan + ", new: 1", `False Invalid: spec: unknown field "new"`},
			{"red", "type: Segment, segment: {vni: 5}", "True Ready: "},
			{"blue", "type: Segment, segment: {vni: 5}", `False VNIInUse: spec.segment.vni: 5 is used by network "red", which is older`},
			{"taken", macvlan, "False DefinitionFailed: exists already"},
			{"partly", macvlan, "True Ready: a quota"},
			{"slow", macvlan, ""},
		}
		for _, tt := range tests {
			f.put(datastore.NetworkKind, tt.name, tt.spec)
		}
		f.node("n1", "")
		f.report("n1", "", 0, "lan", "red", "taken", "partly", "slow")
		f.start()
		f.during(settle)
		for _, tt := range tests {
			f.wantReady(datastore.NetworkKind, tt.name, tt.want)
		}
		k.set(func() { k.definitions["slow"] = Definitions{Usable: true} })
		f.during(time.Second)
		f.wantReady(datastore.NetworkKind, "slow", "True Ready: ")
	})
}

// TestStatusVNI: the status of a network has its VNI, but not one that another network has, or that its type does not need.
func TestStatusVNI(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(datastore.NetworkKind, "red", "type: Segment, segment: {vni: 5}")
		f.put(datastore.NetworkKind, "blue", "type: Segment")
		f.start()
		f.during(time.Second)
		allocated := f.networkStatus("blue").VNI
		if allocated < firstVNI || allocated > lastVNI {
			f.Errorf("VNI %d", allocated)
		}
		for _, tt := range []struct {
			spec string
			want v1alpha1.VNI
		}{{"type: Segment, segment: {vni: 5}", allocated}, {"type: Segment, segment: {vni: 6}", 6}, {"type: Segment", 6}, {macvlan, 0}} {
			f.put(datastore.NetworkKind, "blue", tt.spec)
			if f.during(time.Second); f.networkStatus("blue").VNI != tt.want {
				f.Errorf("%s: VNI %d, want %d", tt.spec, f.networkStatus("blue").VNI, tt.want)
			}
		}
	})
}

// TestRestoredVNI: networks that are restored without their status, and in another order, get the VNIs that their running
// containers have.
func TestRestoredVNI(t *testing.T) {
	run(t, func(f *fixture) {
		f.start()
		create := func(names ...string) map[string]v1alpha1.VNI {
			vnis := make(map[string]v1alpha1.VNI)
			for _, name := range names {
				f.put(datastore.NetworkKind, name, "type: Segment")
				f.during(settle)
				vnis[name] = f.networkStatus(name).VNI
			}
			return vnis
		}
		before := create("red", "blue")
		f.put(datastore.NodeKind, "n1", fmt.Sprintf("segments: [{vni: %d, address: 192.0.2.1, port: 8472}]", before["red"]))
		for name := range before {
			f.must(f.client.Delete(f.Context(), datastore.NetworkKind, name))
		}
		if after := create("blue", "red"); !cmp.Equal(before, after) || after["red"] == after["blue"] {
			f.Errorf("VNIs %v, before the restore %v", after, before)
		}
	})
}

// TestExcludedNodes: a node that a network does not select is not one on which it fails, but its pods count.
func TestExcludedNodes(t *testing.T) {
	c := cluster{networks: []datastore.Network{{Meta: datastore.Meta{Name: "lan"}}}, states: []datastore.NodeState{
		{Status: v1alpha1.NodeStateStatus{Networks: []v1alpha1.NodeNetwork{{Name: "lan", Ready: true}}}},
		{Status: v1alpha1.NodeStateStatus{Networks: []v1alpha1.NodeNetwork{{Name: "lan", Excluded: true, Message: "not selected", OutdatedPods: 2}}}},
	}}
	if diff := cmp.Diff(&v1alpha1.NetworkStatus{Nodes: 1, ReadyNodes: 1, OutdatedPods: 2}, c.sumReports()["lan"]); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

// TestNodesOfNetwork: a network says on which nodes it does not work, by the names of the hosts.
func TestNodesOfNetwork(t *testing.T) {
	run(t, func(f *fixture) {
		for id, hostname := range map[datastore.NodeID]string{"a": "host1", "b": "host2", "c": "clone", "d": "clone", "silent": "host5"} {
			f.node(id, hostname)
		}
		f.start()
		f.put(datastore.NetworkKind, "lan", macvlan)
		f.during(time.Second)
		f.wantReady(datastore.NetworkKind, "lan", "") // no agent has reported yet
		f.report("b", "eth1 is missing", 0, "lan")
		f.during(settle)
		f.wantReady(datastore.NetworkKind, "lan", "False NoNodeReady: the network works on 0 of 1 nodes, not on host2; host2: eth1 is missing")

		f.report("a", "", 2, "lan", "deleted")
		f.report("c", "eth1 is down", 1, "lan")
		f.report("d", "eth1 is down", 0, "lan")
		f.during(settle)
		f.wantReady(datastore.NetworkKind, "lan", "True Ready: the network works on 1 of 4 nodes, not on clone (c), clone (d), host2; clone (c): eth1 is down")
		want := v1alpha1.NetworkStatus{Nodes: 4, ReadyNodes: 1, OutdatedPods: 3, NotReadyNodes: []v1alpha1.NotReadyNode{
			{Name: "clone (c)", Message: "eth1 is down"}, {Name: "clone (d)", Message: "eth1 is down"}, {Name: "host2", Message: "eth1 is missing"}}}
		if diff := cmp.Diff(want, f.networkStatus("lan")); diff != "" {
			f.Errorf("(-want +got):\n%s", diff)
		}

		f.put(datastore.NetworkKind, "lan", "type: Macvlan, macvlan: {parent: eth2}")
		if f.during(settle); f.networkStatus("lan").Nodes != 0 {
			f.Errorf("reports about eth1 count for eth2: %+v", f.networkStatus("lan"))
		}
		f.wantReady(datastore.NetworkKind, "lan", "False NoNodeReady: spec.nodeSelector selects no node, or no agent has reported on the network; see the NodeState objects")
	})
}

// TestManyNodes: the status of a network stays small, and is written a few times while 5,000 nodes report.
func TestManyNodes(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(datastore.NetworkKind, "lan", macvlan)
		f.start()
		for i := range 5000 {
			id, message := datastore.NodeID(fmt.Sprintf("n%04d", i)), ""
			if i%100 == 99 {
				message = strings.Repeat("ä", 10000)
			}
			f.must(f.client.SetEpoch(f.Context(), id, 1))
			if f.report(id, message, 0, "lan"); i%100 == 99 {
				time.Sleep(time.Second)
			}
		}
		n, s := writes(f.during(2*time.Minute)), f.networkStatus("lan")
		if n > 13 || s.Nodes != 5000 || s.ReadyNodes != 4950 || len(s.NotReadyNodes) != maxNotReady {
			f.Errorf("%d writes; %d of %d nodes are ready, %d are named", n, s.ReadyNodes, s.Nodes, len(s.NotReadyNodes))
		}
		if got := f.condition(datastore.NetworkKind, "lan", v1alpha1.ConditionReady); !strings.Contains(got, "n0899, n0999 and 40 more; ") {
			f.Errorf("Ready is %.200s", got)
		}
		if size := len(f.get(datastore.NetworkKind, "lan").Status); size > 16<<10 {
			f.Errorf("the status has %d bytes", size)
		}
	})
}

// TestNewReason: the condition follows the reason of a node within seconds, although no number changes.
func TestNewReason(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(datastore.NetworkKind, "lan", macvlan)
		f.node("n1", "")
		f.report("n1", "no VNI yet", 0, "lan")
		f.start()
		f.during(settle)
		f.report("n1", "no default route", 0, "lan")
		f.during(settle)
		f.wantReady(datastore.NetworkKind, "lan", "False NoNodeReady: the network works on 0 of 1 nodes, not on n1; n1: no default route")
	})
}

// TestClientAddress: a network names the nodes that masquerade connections through Services, and stays ready.
func TestClientAddress(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(datastore.NetworkKind, "lan", macvlan)
		f.start()
		const prefix = "False Masqueraded: in connections through Services, pods have the address of their node on "
		for _, step := range []struct {
			node     datastore.NodeID
			services bool
			why      string
			want     string
		}{
			{"n1", false, "", ""},
			{"n1", true, "", "True Preserved: "},
			{"n2", true, "IPVS", prefix + "1 of 2 nodes: n2; n2: IPVS"},
			{"n1", true, "a route", prefix + "2 of 2 nodes: n1, n2; n1: a route"},
			{"n1", false, "", prefix + "1 of 1 nodes: n2; n2: IPVS"},
			{"n2", false, "", ""},
		} {
			f.must(f.client.SetEpoch(f.Context(), step.node, 1))
			s, err := f.client.NodeState(f.Context(), step.node)
			f.must(err)
			s.Status.Networks = []v1alpha1.NodeNetwork{{Name: "lan", ObservedGeneration: 1, Ready: true, Services: step.services, Masqueraded: step.why}}
			_, err = f.client.UpdateNodeStatus(f.Context(), s)
			f.must(err)
			f.during(smallInterval + settle)
			if got := f.condition(datastore.NetworkKind, "lan", v1alpha1.ConditionClientAddressPreserved); got != step.want {
				f.Errorf("%+v: got %q", step, got)
			}
			f.wantReady(datastore.NetworkKind, "lan", "True Ready: ")
		}
	})
}
