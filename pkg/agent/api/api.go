// Package api has the types of the agent's HTTP API, and a client. The API says what the agent does at the moment: how peers and the
// endpoints of segments are reached, what has happened, and its metrics. The ledger and the datastore are read and changed without
// the agent.
//
// The agent serves it on the unix socket api.sock in its run directory and, if configured, over TLS.
package api

import (
	"cmp"
	"net/netip"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// SocketName is that of the socket in the run directory.
const SocketName = "api.sock"

// Status is the document of /v1/status.
type Status struct {
	Node     datastore.NodeID `json:"node"`
	Hostname string           `json:"hostname"`
	Version  string           `json:"version"`
	// Ready: all tasks have started. Pending has the others. /readyz also needs the ledger and the datastore.
	Ready   bool     `json:"ready"`
	Pending []string `json:"pending,omitempty"`
	// Ledger says why the ledger cannot be used; "" if it can.
	Ledger string `json:"ledger,omitempty"`
	// Datastore says why the datastore cannot be reached; "" if it can, or if the agent has none.
	Datastore string `json:"datastore,omitempty"`
	// Drained: the node announces no routes by BGP, until `underlayctl node drain --undo`.
	Drained bool `json:"drained,omitempty"`
	// Routing is nil for an agent without a datastore.
	Routing *Routing `json:"routing,omitempty"`
	// Problems of all tasks.
	Problems []Problem `json:"problems,omitempty"`
}

// Problem is something on this node that an operator has to correct.
type Problem struct {
	// Task that reports it, and Name of its kind in CamelCase, such as "NoNodeAddress". Several may have the same name.
	Task string `json:"task"`
	Name string `json:"name"`
	// Message says what is wrong, and Fix what to do.
	Message string `json:"message"`
	Fix     string `json:"fix"`
	// Notice: it may be intended, so the node counts as healthy.
	Notice bool `json:"notice,omitempty"`
}

// SyncFailed is the name of the problem of a task whose last attempt has failed.
const SyncFailed = "SyncFailed"

func (p Problem) String() string { return p.Message + "; " + p.Fix }

// Routing is the state of this node's routes to peers.
type Routing struct {
	// Addresses at which peers reach this node.
	Addresses []netip.Addr     `json:"addresses"`
	Networks  []RoutingNetwork `json:"networks"`
	// BlockingChains are chains of others that drop forwarded packets.
	BlockingChains []BlockingChain `json:"blockingChains"`
}

// RoutingNetwork is a network that this node routes.
type RoutingNetwork struct {
	Name string `json:"name"`
	Type string `json:"type"`
	Pool string `json:"pool"`
	// Prefixes are the pool's subnets, Own this node's blocks.
	Prefixes []netip.Prefix `json:"prefixes"`
	Own      []netip.Prefix `json:"own"`
	// Ready: the routes have been written since the agent started.
	Ready bool `json:"ready"`
	// Masquerade: packets of this node's containers that leave the network get an address of the host as their source (SNAT).
	Masquerade bool `json:"masquerade"`
	// Reason why the network is not ready.
	Reason string `json:"reason,omitempty"`
}

// BlockingChain is a chain of another program that drops forwarded packets.
type BlockingChain struct {
	Chain string `json:"chain"`
	// Command adds a rule that accepts packets with our mark; MarkAccepted: there is one.
	Command      string `json:"command"`
	MarkAccepted bool   `json:"markAccepted"`
}

// InvalidObject is an object of the datastore that cannot be decoded.
type InvalidObject struct {
	Kind   datastore.Kind `json:"kind"`
	Name   string         `json:"name"`
	Reason string         `json:"reason"`
}

// PeerState says how a peer is reached.
type PeerState string

const (
	// PeerDirect: by routes through its address, on a subnet of this node.
	PeerDirect PeerState = "direct"
	// PeerVXLAN: through the VXLAN device of the network, at its VTEP.
	PeerVXLAN PeerState = "vxlan"
	// PeerRouted: by a router of the site, which has to have routes to the peer's blocks.
	PeerRouted PeerState = "routed"
	// PeerUnresponsive: directly, but it does not answer at its address.
	PeerUnresponsive PeerState = "unresponsive"
	// PeerPending: its routes are about to be written.
	PeerPending PeerState = "pending"
	// PeerFailed: the kernel refuses a route, which is tried again.
	PeerFailed PeerState = "failed"
	// PeerUnreachable: there is no way to it.
	PeerUnreachable PeerState = "unreachable"
)

// PeerStates are all states of a peer.
func PeerStates() []PeerState {
	return []PeerState{PeerDirect, PeerVXLAN, PeerRouted, PeerUnresponsive, PeerPending, PeerFailed, PeerUnreachable}
}

// Peer is an element of /v1/peers: a node that has blocks of a network, and how this node reaches it in one address family.
type Peer struct {
	Network  string           `json:"network"`
	Node     datastore.NodeID `json:"node"`
	Hostname string           `json:"hostname,omitempty"`
	// Address of the peer, or of its VTEP, and the interface by which it is reached.
	Address   netip.Addr `json:"address,omitzero"`
	Interface string     `json:"interface,omitempty"`
	// Via is the next hop of the routes: Address, or over VXLAN the peer's address in the network, or the router.
	Via netip.Addr `json:"via,omitzero"`
	// Blocks of the peer.
	Blocks []netip.Prefix `json:"blocks"`
	State  PeerState      `json:"state"`
	// Reason why the peer is not reached directly.
	Reason string `json:"reason,omitempty"`
}

// BGP is the document of /v1/bgp.
type BGP struct {
	// AS is the AS number of this node.
	AS uint32 `json:"as"`
	// Prefixes that this node announces; none while it is Drained.
	Prefixes []netip.Prefix `json:"prefixes"`
	Drained  bool           `json:"drained"`
	Routers  []BGPRouter    `json:"routers"`
}

// BGPState is the state of a session, as in RFC 4271.
type BGPState string

// States of a session.
const (
	BGPIdle        BGPState = "idle"
	BGPConnect     BGPState = "connect"
	BGPActive      BGPState = "active"
	BGPOpenSent    BGPState = "opensent"
	BGPOpenConfirm BGPState = "openconfirm"
	BGPEstablished BGPState = "established"
)

// BGPRouter is a router to which this node announces its blocks.
type BGPRouter struct {
	// Address is not set as long as the router of an interface, or the default gateway, is not known.
	Address   netip.Addr `json:"address,omitzero"`
	Interface string     `json:"interface,omitempty"`
	AS        uint32     `json:"as,omitempty"`
	State     BGPState   `json:"state"`
	// Since is when the session was established, or when it was lost.
	Since time.Time `json:"since,omitzero"`
	// Announced is the number of prefixes that the router has been sent.
	Announced int `json:"announced"`
	// Stale: the router may have routes that the agent does not announce any more (RFC 4724). They end soon after the session is
	// established, or else with the time of graceful restart.
	Stale bool `json:"stale,omitempty"`
	// Reason why the session is not established, or what it lacks, and what to do.
	Reason string `json:"reason,omitempty"`
}

// Name is the address of a router or, as long as that is not known, what the router is configured by.
func (r BGPRouter) Name() string {
	if r.Address.IsValid() {
		return r.Address.String()
	}
	return cmp.Or(r.Interface, "default gateway")
}

// Segment is an element of /v1/segments: a VXLAN segment that this node has attachments in.
type Segment struct {
	VNI  int `json:"vni"`
	Port int `json:"port"`
	// Network by name; "" for a segment that only this node's configuration has.
	Network string `json:"network,omitempty"`
	// Parent interface of the VXLAN device, this node's VTEP there, and the MTU of the segment.
	Parent string     `json:"parent"`
	VTEP   netip.Addr `json:"vtep,omitzero"`
	MTU    int        `json:"mtu,omitempty"`
	// Nodes with attachments in the segment, this one too, and the endpoints that are known.
	Nodes     []SegmentNode `json:"nodes"`
	Endpoints []Endpoint    `json:"endpoints"`
	// Reason why the segment is not complete.
	Reason string `json:"reason,omitempty"`
}

// SegmentNode is a node in a segment.
type SegmentNode struct {
	Node     datastore.NodeID `json:"node"`
	Hostname string           `json:"hostname,omitempty"`
	VTEP     netip.Addr       `json:"vtep"`
	Port     int              `json:"port"`
	// Reason why no packets are sent there.
	Reason string `json:"reason,omitempty"`
}

// Endpoint is an attachment in a segment.
type Endpoint struct {
	Node     datastore.NodeID `json:"node"`
	Hostname string           `json:"hostname,omitempty"`
	MAC      string           `json:"mac"`
	Address  netip.Addr       `json:"address"`
	// Reason why no packets are sent there.
	Reason string `json:"reason,omitempty"`
}

// Isolation is an element of /v1/isolations: an interface of a guarded container that network policies isolate. Only what they
// allow passes.
type Isolation struct {
	Network   string `json:"network"`
	Container string `json:"container"`
	IfName    string `json:"ifName"`
	// Ingress and Egress are the policies, "namespace/name" or "ClusterNetworkPolicy/name", that isolate it in each direction; none if
	// everything passes.
	Ingress []string `json:"ingress,omitempty"`
	Egress  []string `json:"egress,omitempty"`
}

// Translation is an element of /v1/translations?address=: a port of the address that kube-proxy or portmap translates on this node.
type Translation struct {
	// Owner is "Service namespace/name", or "pod namespace/name" for a hostPort.
	Owner string `json:"owner"`
	// ClusterIP: the address has no other ports than those of its translations.
	ClusterIP bool `json:"clusterIP,omitempty"`
	// Protocol is "tcp", "udp" or "sctp".
	Protocol string `json:"protocol"`
	Port     uint16 `json:"port"`
	// Endpoints are those that may get a new connection.
	Endpoints []netip.AddrPort `json:"endpoints"`
}

// EventKind says what an event is about.
type EventKind string

// Kinds of events.
const (
	// AddressConflict: another machine uses an address of this node's.
	AddressConflict EventKind = "addressConflict"
	// AttachmentCollected: an attachment was released whose container ended without a DEL.
	AttachmentCollected EventKind = "attachmentCollected"
	// BlockClaimed and BlockReleased, by this node.
	BlockClaimed  EventKind = "blockClaimed"
	BlockReleased EventKind = "blockReleased"
	// BlockConflict: containers of this node use addresses of another node's block.
	BlockConflict EventKind = "blockConflict"
	// LeaseLost: a DHCP server has refused the lease of a container, or it has expired. LeaseRestored: the container has its address again.
	LeaseLost     EventKind = "leaseLost"
	LeaseRestored EventKind = "leaseRestored"
	// PacketsSpoofed: a guarded container sent packets with an address that it does not have.
	PacketsSpoofed EventKind = "packetsSpoofed"
	// PacketsLost: the host has no room for packets of guarded containers that are allowed.
	PacketsLost EventKind = "packetsLost"
	// BGPSessionLost: the BGP session to the router at Address has ended.
	BGPSessionLost EventKind = "bgpSessionLost"
	// InvalidPolicy: a file with network policies is invalid or not read, or a policy has no effect.
	InvalidPolicy EventKind = "invalidPolicy"
	// OwnerRefused: a pod may not have the addresses of the virtual machine or IPAMClaim that it names.
	OwnerRefused EventKind = "ownerRefused"
	// MachineMigrated: a virtual machine has arrived on this node, or the agent has connected or disconnected one.
	MachineMigrated EventKind = "machineMigrated"
)

// EventKinds are all kinds of events.
func EventKinds() []EventKind {
	return []EventKind{AddressConflict, AttachmentCollected, BlockClaimed, BlockReleased, BlockConflict, LeaseLost, LeaseRestored,
		PacketsSpoofed, PacketsLost, BGPSessionLost, InvalidPolicy, OwnerRefused, MachineMigrated}
}

// Event is an element of /v1/events. Fields that do not apply are empty.
type Event struct {
	// Seq grows from event to event, also over restarts of the agent.
	Seq  uint64    `json:"seq"`
	Time time.Time `json:"time"`
	Kind EventKind `json:"kind"`
	// Network, Container and IfName are those of the attachment.
	Network   string `json:"network,omitempty"`
	Container string `json:"container,omitempty"`
	IfName    string `json:"ifName,omitempty"`
	// Pool by name.
	Pool    string       `json:"pool,omitempty"`
	Address netip.Addr   `json:"address,omitzero"`
	Block   netip.Prefix `json:"block,omitzero"`
	// Node is another node.
	Node datastore.NodeID `json:"node,omitempty"`
	// Message for people.
	Message string `json:"message"`
}

// Error is the document that comes with a status of 400 and above.
type Error struct {
	Error string `json:"error"`
}
