package underlayctl

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"

	"github.com/containernetworking/cni/pkg/utils"
	"github.com/spf13/cobra"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

func (a *app) importGroup() *cobra.Command {
	return newGroup("import", "Import from other CNI plugins", a.importFlannel(), a.importHostLocal(), a.importWhereabouts())
}

const importLong = `
An address goes to the container of this node that has it on an interface, so that its
DEL releases it. Addresses that no container here has are left out. If an entry cannot
be read, or if two containers have its address or the ledger has it already, nothing is
changed.

Run it when the network configuration names underlay, and before the first ADD.`

func (a *app) importHostLocal() *cobra.Command {
	return a.importCommand(&cobra.Command{
		Use:     "host-local DIRECTORY",
		Short:   "Import the addresses that host-local has allocated on a network",
		Long:    "Import the addresses that host-local has allocated on a network, from the directory\nthat has a file for each of them.\n" + importLong,
		Example: "  underlayctl import host-local /var/lib/cni/networks/lan --dry-run",
	}, func(_ *cobra.Command, network *string, path string) ([]foreignAddress, error) {
		dir, err := filepath.Abs(path)
		if err != nil {
			return nil, err
		}
		*network = cmp.Or(*network, filepath.Base(dir))
		return readHostLocal(path)
	})
}

func (a *app) importWhereabouts() *cobra.Command {
	var ipPools []string
	c := a.importCommand(&cobra.Command{
		Use:   "whereabouts FILE|-",
		Short: "Import the addresses that whereabouts has allocated",
		Long: `Import the addresses that whereabouts has allocated, from what this prints:

  kubectl get ippools.whereabouts.cni.cncf.io -A -o json
` + importLong,
		Example: "  underlayctl import whereabouts ippools.json --network lan --ippool 192.0.2.0-24",
	}, func(cmd *cobra.Command, network *string, path string) ([]foreignAddress, error) {
		if *network == "" {
			return nil, usageErrorf("--network is required: an IPPool does not name its network")
		}
		text, err := readDocument(cmd, path)
		if err != nil {
			return nil, err
		}
		return parseWhereabouts(path, text, ipPools)
	})
	c.Flags().StringSliceVar(&ipPools, "ippool", nil, "`names` of the network's IPPools")
	return c
}

// foreignAddress is an address that another IPAM has allocated.
type foreignAddress struct {
	Addr        netip.Addr
	ContainerID string
	// IfName is "" if the IPAM does not record it.
	IfName string
	// Owner is the pod, "namespace/name", if it is known.
	Owner string
	// Position names the entry in errors: a line of a file, or an allocation of an IPPool.
	Position string
}

// importView is what an import has found and done.
type importView struct {
	Imported []ipam.DiscoveredAttachment `json:"imported"`
	// LeftOut are the addresses that no container of this node has, with their pods.
	LeftOut []string `json:"leftOut"`
	Written bool     `json:"written"`
}

// importCommand completes a command that imports what read returns.
func (a *app) importCommand(c *cobra.Command, read func(cmd *cobra.Command, network *string, path string) ([]foreignAddress, error)) *cobra.Command {
	var network, tenant string
	var dryRun bool
	c.Args = cobra.ExactArgs(1)
	c.RunE = func(cmd *cobra.Command, args []string) error {
		entries, err := read(cmd, &network, args[0])
		if err != nil {
			return err
		}
		if err := utils.ValidateNetworkName(network); err != nil {
			return err
		}
		inUse, err := containerAddresses()
		if err != nil {
			return err
		}
		v, err := planImport(network, tenant, entries, inUse)
		if err != nil {
			return err
		}
		if !dryRun {
			l := client.Host()
			if err := l.Import(cmd.Context(), v.Imported); err != nil {
				return err
			}
			l.Notify()
			v.Written = true
		}
		return a.print(cmd, v, func(t *table) {
			t.Row("ADDRESS", "CONTAINER", "IFNAME", "OWNER", "NETNS")
			for _, f := range v.Imported {
				for _, addr := range f.Addresses {
					t.Row(addr.Prefix, shortID(f.Attachment.ContainerID), f.Attachment.IfName, f.Owner, f.Netns.Path)
				}
			}
			for _, entry := range v.LeftOut {
				t.Line("left out %s", entry)
			}
			verb := "imported"
			if !v.Written {
				verb = "would import"
			}
			t.Line("%s %s of network %s, and left out %s that no container here has", verb,
				plural(len(v.Imported), "attachment", "attachments"), network, plural(len(v.LeftOut), "address", "addresses"))
		})
	}
	c.Flags().StringVar(&network, "network", "", "`name` of the network")
	c.Flags().StringVar(&tenant, "tenant", "", "`name` of the tenant of the network's pool (default none)")
	c.Flags().BoolVar(&dryRun, "dry-run", false, "show what would be imported, and change nothing")
	return c
}

// planImport finds the containers of entries. inUse are the addresses on interfaces of containers.
func planImport(network, tenant string, entries []foreignAddress, inUse []ipam.DiscoveredAttachment) (importView, error) {
	v := importView{Imported: []ipam.DiscoveredAttachment{}, LeftOut: []string{}}
	seen := make(map[netip.Addr]string)
	index := make(map[ipam.AttachmentID]int)
	for _, e := range entries {
		if before, twice := seen[e.Addr]; twice {
			return v, fmt.Errorf("%s: address %s is in %s, too", e.Position, e.Addr, before)
		}
		seen[e.Addr] = e.Position
		var found []ipam.DiscoveredAttachment
		for _, f := range inUse {
			has := slices.ContainsFunc(f.Addresses, func(a ipam.Address) bool { return a.Prefix.Addr() == e.Addr })
			if has && (e.IfName == "" || f.Attachment.IfName == e.IfName) {
				found = append(found, f)
			}
		}
		if len(found) == 0 {
			entry := e.Addr.String()
			if e.Owner != "" {
				entry += " of pod " + e.Owner
			}
			v.LeftOut = append(v.LeftOut, entry)
			continue
		}
		if len(found) > 1 {
			return v, fmt.Errorf("%s: address %s is in use twice, by %s in %s and %s in %s; stop the container that is not of this network, and try again",
				e.Position, e.Addr, found[0].Attachment.IfName, found[0].Netns.Path, found[1].Attachment.IfName, found[1].Netns.Path)
		}
		f := found[0]
		at := ipam.AttachmentID{Network: network, ContainerID: e.ContainerID, IfName: f.Attachment.IfName}
		i, known := index[at]
		if !known {
			i, index[at] = len(v.Imported), len(v.Imported)
			v.Imported = append(v.Imported, ipam.DiscoveredAttachment{Attachment: at, Pool: network, Tenant: tenant, Netns: f.Netns, MAC: f.MAC, Owner: e.Owner})
		}
		for _, a := range f.Addresses {
			if a.Prefix.Addr() == e.Addr {
				v.Imported[i].Addresses = append(v.Imported[i].Addresses, a)
			}
		}
	}
	return v, nil
}

// containerAddresses returns the addresses on the interfaces of all other network namespaces, an element for each interface.
func containerAddresses() ([]ipam.DiscoveredAttachment, error) {
	self, _ := netns.Identify("/proc/thread-self/ns/net")
	all, err := netns.List()
	if err != nil {
		return nil, err
	}
	var out []ipam.DiscoveredAttachment
	for id, path := range all {
		if id == self {
			continue
		}
		found, err := addressesIn(id, path)
		if err != nil && !errors.Is(err, netns.ErrGone) {
			return nil, err
		}
		out = append(out, found...)
	}
	return out, nil
}

func addressesIn(id netns.ID, path string) (out []ipam.DiscoveredAttachment, err error) {
	ns, err := netns.Find(path, id.Dev, id.Inode)
	if err != nil {
		return nil, err
	}
	defer ns.Close()
	h, err := rtnl.OpenAt(ns.Fd())
	if err != nil {
		return nil, err
	}
	defer h.Close()
	links, err := h.Links()
	if err != nil {
		return nil, err
	}
	addrs, err := h.Addrs(0)
	if err != nil {
		return nil, err
	}
	for _, l := range links {
		f := ipam.DiscoveredAttachment{Attachment: ipam.AttachmentID{IfName: l.Name}, Netns: ledger.NetnsRef(ns), MAC: l.MAC.String()}
		for _, a := range addrs {
			if a.Index == l.Index && !a.Addr().IsLoopback() && !a.Addr().IsLinkLocalUnicast() {
				f.Addresses = append(f.Addresses, ipam.Address{Prefix: a.Prefix})
			}
		}
		if len(f.Addresses) > 0 {
			out = append(out, f)
		}
	}
	return out, nil
}
