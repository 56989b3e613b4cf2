// Package state is what the agent knows, and runs the tasks that act on it.
//
// A Store is the only reader of the ledger's contents, of the datastore's cache and of the host's links. It reads each
// of them once after a change, and publishes a Snapshot. A Task gets the latest Snapshot, brings its part of the world
// in line with it, and returns a Status. The Results in a Status are part of the following snapshots: that is the only
// way in which one task learns from another.
//
//	ledger, datastore, netlink --> Store --> Snapshot --> Task.Sync --> kernel, ledger, datastore
//	                                 ^                        |
//	                                 +-------- Status --------+
//
// Each task has a goroutine, so a slow one delays no other. A snapshot is always a little behind. A task that deletes
// something therefore checks again under the lock that plugins take, or writes with a condition.
package state

import (
	"net/netip"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// Snapshot is what the agent knows at one moment. Nobody may modify it, or what it refers to.
type Snapshot struct {
	// Changed has the parts that may differ from the snapshot of the task's last successful Sync.
	Changed Part

	Ledger  Ledger
	Host    Host
	Cluster Cluster
	Results

	// Pending has the names of the tasks that are not ready, and Problems what all tasks report. Both are in the order
	// of the tasks. A change of Pending causes no Sync.
	Pending  []string
	Problems []api.Problem

	// These are those of Config.
	primaryNetwork string
	labels         map[string]string
	kubernetes     bool
}

// Labels returns the labels of this node, which change with NodeResult. known is false until the Node was read.
func (s *Snapshot) Labels() (labels map[string]string, known bool) {
	if s.Node != nil {
		return s.Node.Labels, true
	}
	return s.labels, !s.kubernetes
}

// Part is a set of parts of a Snapshot.
type Part uint64

// The parts, each with its fields.
const (
	Attachments   Part = 1 << iota // Ledger.Attachments
	LedgerBlocks                   // Ledger.ID and Ledger.Pools
	NetworkStates                  // Ledger.Networks and Ledger.Services
	Pods                           // Ledger.Pods
	Drained                        // Ledger.Drained
	// PluginStep has no field: a plugin has finished a step, and may have changed the maps of package guard.
	PluginStep

	Interfaces // Host, but for the host ends of containers; also routes to subnets, which it does not have
	HostEnds   // the host ends of containers in Host

	Pools             // Cluster.Pools
	Networks          // Cluster.Networks
	Nodes             // Cluster.Nodes
	BGPConfigurations // Cluster.BGPConfigurations
	ServiceAddresses  // Cluster.ServiceAddresses
	Controllers       // Cluster.Controllers
	OwnBlocks         // Cluster.OwnBlocks
	OwnState          // Cluster.OwnState
	SegmentBlocks     // Cluster.SegmentBlocks
	Routed            // Cluster.Topology
	Sources           // Cluster.VXLANSources

	MembershipResult
	RangesResult
	ReadinessResult
	NodeResult
	BGPResult
	SessionsResult
	ConflictsResult
	RoutingResult
	SegmentsResult
	FirewallResult
	PoliciesResult
	CNIConfResult
	LeasesResult
	TaskProblems // Problems

	// Wake has no field: the task has asked for this Sync; see Starter.
	Wake
	// Resync has no field: the task is to check everything, also what changes without an event. Then all parts are set.
	Resync

	// All has every part.
	All = Resync<<1 - 1

	ledgerParts  = Attachments | LedgerBlocks | NetworkStates | Pods | Drained
	hostParts    = Interfaces | HostEnds
	clusterParts = Pools | Networks | Nodes | BGPConfigurations | ServiceAddresses | Controllers | OwnBlocks | OwnState | SegmentBlocks | Routed | Sources
)

// Has reports whether p has any of some parts.
func (p Part) Has(some Part) bool { return p&some != 0 }

// Results are what tasks return for others. Each field has one writer, and is nil until that has returned it, or if
// this agent has no such task. A task that returns nil leaves its last result in place.
type Results struct {
	Membership *Membership
	Ranges     *Ranges
	Readiness  *Readiness
	Node       *Node
	BGP        *BGP
	Sessions   *Sessions
	Conflicts  *Conflicts
	Routing    *Routing
	Segments   *Segments
	Firewall   *Firewall
	Policies   *Policies
	CNIConf    *CNIConf
	Leases     *Leases
}

// merge takes the results that a task has returned, and returns those that have changed.
func (r *Results) merge(from Results) Part {
	return take(&r.Membership, from.Membership, MembershipResult) |
		take(&r.Ranges, from.Ranges, RangesResult) |
		take(&r.Readiness, from.Readiness, ReadinessResult) |
		take(&r.Node, from.Node, NodeResult) |
		take(&r.BGP, from.BGP, BGPResult) |
		take(&r.Sessions, from.Sessions, SessionsResult) |
		take(&r.Conflicts, from.Conflicts, ConflictsResult) |
		take(&r.Routing, from.Routing, RoutingResult) |
		take(&r.Segments, from.Segments, SegmentsResult) |
		take(&r.Firewall, from.Firewall, FirewallResult) |
		take(&r.Policies, from.Policies, PoliciesResult) |
		take(&r.Leases, from.Leases, LeasesResult) |
		take(&r.CNIConf, from.CNIConf, CNIConfResult)
}

func take[T any](to **T, from *T, part Part) Part {
	if from == nil {
		return 0
	}
	return update(to, from, part)
}

// Membership is the result of package blocks.
type Membership struct {
	// Reason why this node is not connected to the datastore; "" while it is.
	Reason string
	// Conflicts are the records of other nodes' blocks whose addresses containers of this node have used at the last
	// sync of their pool, by name.
	Conflicts []datastore.BlockSpec
}

// Ranges is the second result of package blocks.
type Ranges struct {
	// Pools has the cluster pools that the ledger has, by name, each with the ranges of this node.
	Pools map[string]ipam.Pool
}

// Readiness is the result of package readiness.
type Readiness struct {
	// Networks says for each network whether a pod would start on this node, in the order of their names.
	Networks []v1alpha1.NodeNetwork
}

// Node is the result of package node: the Node of this agent in Kubernetes.
type Node struct {
	// Exists is false if the API server has no such Node. The other fields are empty then.
	Exists bool
	Labels map[string]string
	// Addresses has the first InternalIP of each address family. With an external cloud provider, a new Node has none.
	Addresses []netip.Addr
	// ShutsDown: the kubelet says that the node shuts down, as it does if it has a shutdownGracePeriod.
	ShutsDown bool
}

// BGP is the result of package bgpconfig.
type BGP struct {
	// Settings of the BGPConfiguration that selects this node; nil if none does.
	Settings *config.BGP
}

// Sessions is the result of package bgp.
type Sessions struct {
	// BGP is nil if the node has no settings for it.
	BGP *v1alpha1.NodeBGP
}

// Conflicts is the result of package conflicts.
type Conflicts struct {
	// Addresses of containers that are not theirs alone, in the order of the ledger.
	Addresses []v1alpha1.AddressConflict
}

// Routing is the result of package routing.
type Routing struct {
	// Addresses at which peers reach this node, the preferred one first; nil until there is one.
	Addresses []netip.Addr
	// Networks has the routed networks by name, without MasqueradeReady; nil until routes have been written.
	Networks map[string]ipam.NetworkState
	// Partial: Networks may lack some, because an object of the datastore is invalid.
	Partial bool
	Paths   []Path
}

// Path is how this node reaches another one in a network.
type Path struct {
	Network string
	Node    datastore.NodeID
	// Address of the node if it is reached directly or through routers; else zero.
	Address netip.Addr
	VXLAN   bool
}

// Segments is the result of package segments.
type Segments struct {
	// All has the segments that this node has attachments in, by VNI, without their endpoints.
	All []api.Segment
	// VTEPs of this node in those whose devices exist; not nil.
	VTEPs []datastore.VTEP
	// Allowed is from whom VXLAN packets of segments are accepted.
	Allowed AllowedVTEPs
}

// AllowedVTEPs has the segments whose nodes are known, their UDP ports, and the addresses of these nodes.
type AllowedVTEPs struct {
	VNIs  []int
	Ports []uint16
	VTEPs []netip.Addr
}

// Firewall is the result of package firewall.
type Firewall struct {
	// Masquerade has the routed networks for which rules were written, by name. The value is true if the network has
	// masqueraded attachments on this node.
	Masquerade map[string]bool
	// Services is Services.Routes as the rules have them.
	Services map[string][]netip.Prefix
	// Reason why the nftables table is not as it has to be; "" if it is.
	Reason         string
	BlockingChains []api.BlockingChain
}

// Policies is the result of package enforcer.
type Policies struct {
	// InForce: this agent has written the policies of all guarded containers once, or has found that there are none.
	InForce bool
	// Isolations are the interfaces that network policies isolate.
	Isolations []api.Isolation
	// Unreported are attachments of pods whose addresses the policies of other nodes need, and do not know yet.
	Unreported []ipam.AttachmentRecord
}

// Leases is the result of package leases.
type Leases struct {
	// Machines has those of the virtual machines on this node.
	Machines []v1alpha1.MachineLease
}

// CNIConf is the result of package cniconf.
type CNIConf struct {
	// Dir is the folder of the network configurations of pods; "" if the agent writes none.
	Dir string
	// Written: new pods get the networks that they ask for. Else Reason may say why not.
	Written bool
	Reason  string
	// Missing says that Dir has no configuration at all, and what to do; else it is "".
	Missing string
	// Multus, not this agent, attaches pods to secondary networks.
	Multus bool
}
