package attachment

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"os"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/dhcp"
)

// usesDHCP reports whether the agent gets the address from a DHCP server.
func (c *call) usesDHCP() bool { return c.ipam.DHCP != nil }

// usesPool reports whether the ledger chooses the addresses.
func (c *call) usesPool() bool { return c.ipamType == BuiltinIPAM && !c.usesDHCP() }

// validateDHCP refuses a link that no DHCP server hears.
func (c *call) validateDHCP() error {
	if c.usesDHCP() && (!c.hasParent() || !c.linkType.isOnLAN()) {
		return cni.ConfigErrorf("ipam.dhcp: this type of link is not on the network of a DHCP server; use macvlan, ipvlan in mode l2, or a pool")
	}
	return nil
}

// macFromOwner returns the MAC of a DHCP client. It is the same each time that the owner returns.
func (c *call) macFromOwner(m ipam.Machine) (net.HardwareAddr, error) {
	s, err := ipam.DeriveMAC(c.macPrefix(), c.Name, c.req.DHCPIdentity(c.Name, m, nil).ID, netip.IPv6Unspecified())
	if err != nil {
		return nil, err
	}
	return net.ParseMAC(s)
}

// acquireLease brings the link up, has the agent get a lease on it, and stores the address. The agent probes for it, since it has
// to decline one that is in use.
func (a *attempt) acquireLease(ctx context.Context) error {
	dns, err := client.DNS(a.ipam)
	if err != nil {
		return err
	}
	machine, mac := a.allocation.Record.Machine, a.requestedMAC
	if !machine.IsZero() { // as its guest would, so that an imported machine keeps its lease
		mac = a.linkMAC
	}
	c, err := a.req.DHCPClient(a.ipam, a.req.DHCPIdentity(a.Name, machine, mac), a.ips)
	if err != nil {
		return err
	}
	if err := a.containerNS.Do(a.bringUp); err != nil {
		return err
	}
	c.Index, c.MAC, c.SharesMAC, c.ConflictDetection = a.index, a.linkMAC.String(), a.PluginLinkType.sharesMAC(), a.detection
	if machine.Standby { // for the time after the switch-over
		c.ConflictDetection = a.ConflictDetection
	}
	if !a.LinkInContainer {
		c.Parent = a.lower.Name
	}
	if a.lease, err = a.client.Lease(ctx, client.LeaseRequest{Attachment: a.id, Client: c}); err != nil {
		return err
	}
	a.detection = DetectOff
	if mtu := a.lease.MTU; a.MTU == 0 && mtu != 0 && mtu < a.linkMTU() && (!a.AcceptRA || mtu >= MinMTUIPv6) {
		if err := a.containerNL.SetMTU(a.index, mtu); err != nil {
			return err
		}
		a.leasedMTU = mtu
	}
	a.setAddresses(client.LeaseResult(a.lease, dns), nil)
	return a.linkType.enableGuard(ctx, a) // again, with the address
}

// limitLifetime has the kernel remove a leased address at the end of its lease, also if no agent runs then. KubeVirt moves the
// address of a virtual machine to a link that only keeps it for the runtime.
func (a *attempt) limitLifetime() error {
	if a.lease == nil || !a.allocation.Record.Machine.IsZero() {
		return nil
	}
	return a.containerNL.SetAddrLifetime(a.index, a.lease.Address, a.lease.End)
}

// releaseLease releases the lease of an attachment while its link exists. It reads the configuration leniently, as DEL has to.
func (c *Config) releaseLease(ctx context.Context, l *client.Client, id ipam.AttachmentID) {
	var keys struct{ DHCP json.RawMessage }
	if json.Unmarshal(c.IPAM, &keys) == nil && keys.DHCP != nil {
		warn(dhcp.ReleaseRunning(ctx, l.Ledger, id))
	}
}

// warn logs an error that must not make a DEL fail.
func warn(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "underlay:", err)
	}
}
