package ipam

import (
	"net/netip"
	"time"
)

// Lease is an IPv4 address from a DHCP server (RFC 2131). The zero value stands for one that an ADD is about to ask for.
type Lease struct {
	Client DHCPClient `json:"client,omitzero"`
	// Address with the length of its subnet, and the first router; that may be zero.
	Address netip.Prefix `json:"address,omitzero"`
	Gateway netip.Addr   `json:"gateway,omitzero"`
	// Routes of the server, and then those of Client.
	Routes      []Route      `json:"routes,omitempty"`
	Nameservers []netip.Addr `json:"nameservers,omitempty"`
	Domain      string       `json:"domain,omitempty"`
	Search      []string     `json:"search,omitempty"`
	// MTU in bytes; 0 if the server has named none.
	MTU int `json:"mtu,omitempty"`
	// Server is the server identifier. NextHop is the MAC from which its reply came: its own, or that of a relay.
	Server  netip.Addr `json:"server,omitzero"`
	NextHop string     `json:"nextHop,omitempty"`
	// Since is when the last answered request was sent. Renew is T1, and Rebind T2.
	Since  time.Time `json:"since,omitzero"`
	Renew  time.Time `json:"renew,omitzero"`
	Rebind time.Time `json:"rebind,omitzero"`
	End    time.Time `json:"end,omitzero"`
	// Lost says why the container no longer has the address; "" while it does.
	Lost string `json:"lost,omitempty"`
}

// IsBound reports whether the attachment has the address. l may be nil.
func (l *Lease) IsBound() bool { return l != nil && l.Address.IsValid() && l.Lost == "" }

// DHCPClient is how an interface asks for its lease.
type DHCPClient struct {
	// Owner is the pod, container or virtual machine that returns for the address; "" if none will.
	Owner string `json:"owner,omitempty"`
	// Provide has the options that are sent, by code, among them the client identifier. Request has the codes of those
	// that are asked for.
	Provide map[uint8][]byte `json:"provide"`
	Request []int            `json:"request,omitempty"`
	// Routes of the configuration. NoRoutes: it has an empty list, so those of the server are ignored.
	Routes   []Route `json:"routes,omitempty"`
	NoRoutes bool    `json:"noRoutes,omitempty"`
	// Requested is the only address that is acceptable; zero for any.
	Requested netip.Addr `json:"requested,omitzero"`
	// Index and MAC of the link. KubeVirt changes its name and its MAC; the guest has this one.
	Index int    `json:"index,omitempty"`
	MAC   string `json:"mac,omitempty"`
	// Parent is the interface of the host that is on the same network; "" if there is none.
	Parent string `json:"parent,omitempty"`
	// SharesMAC: the network sees the MAC of the parent, so a link without an address gets only broadcasts.
	SharesMAC bool `json:"sharesMAC,omitempty"`
	// ConflictDetection is "thorough", "off", or else fast.
	ConflictDetection string `json:"conflictDetection,omitempty"`
}
