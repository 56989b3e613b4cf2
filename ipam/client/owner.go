package client

import (
	"context"
	"net/netip"
	"os"
	"path/filepath"

	"github.com/underlay-cni/underlay/ipam"
)

// Interface is the interface of a pod whose Owner a plugin asks for.
type Interface struct {
	Pod Pod `json:"pod"`
	// Name in the pod, and Network of the CNI configuration. Without them, the agent looks only at the pod's controller.
	Name    string `json:"name,omitempty"`
	Network string `json:"network,omitempty"`
	// AllowsClaims is the key allowPersistentIPs. HasClusterPool: the addresses come from one.
	AllowsClaims   bool `json:"allowsClaims,omitempty"`
	HasClusterPool bool `json:"hasClusterPool,omitempty"`
	// DerivesMAC: the plugin was asked for no MAC.
	DerivesMAC bool `json:"derivesMAC,omitempty"`
	// NoMachine and NoMigration say why the network cannot serve a virtual machine, or the target of a migration, and what to
	// change; "" if it can. The agent refuses such a pod with these words.
	NoMachine   string `json:"noMachine,omitempty"`
	NoMigration string `json:"noMigration,omitempty"`
}

// Owner is the workload to which the addresses and the MAC of an interface belong.
type Owner struct {
	// Name of a virtual machine or IPAMClaim, as ipam.OwnerKind has it; "" if the pod stands for itself.
	Name string `json:"name,omitempty"`
	// Kind is "" for a pod that reserves nothing.
	Kind    ipam.OwnerKind `json:"kind,omitempty"`
	Machine ipam.Machine   `json:"machine,omitzero"`
	// IsFirstCard: the interface is the first network card of the Machine.
	IsFirstCard bool `json:"isFirstCard,omitempty"`
	// Addresses that the owner requests, unless the pod requests some. Path names the field, for errors.
	Addresses []netip.Addr `json:"addresses,omitempty"`
	Path      string       `json:"path,omitempty"`
}

// Owner asks the agent who owns an interface, if that may be a virtual machine or an IPAMClaim. For the target of a migration, it
// returns when the agent of the source is ready for the switch-over.
func (c *Client) Owner(ctx context.Context, i Interface) (Owner, error) {
	if i.Pod.Name == "" || !i.AllowsClaims && !ipam.IsLauncher(i.Pod.Name) {
		return Owner{}, nil
	}
	r, err := c.ask(ctx, Request{Owner: &i})
	return r.Owner, err
}

// HasAgent reports whether an agent runs on this host, or was killed.
func (c *Client) HasAgent() bool {
	_, err := os.Stat(filepath.Join(c.runDir, Socket))
	return err == nil
}

// Apply makes a request one of the owner.
func (o Owner) Apply(req *ipam.AllocateRequest) {
	if o.Name != "" {
		req.Name, req.Kind, req.Machine = o.Name, o.Kind, o.Machine
	}
}
