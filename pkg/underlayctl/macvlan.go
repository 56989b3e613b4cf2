package underlayctl

import (
	"errors"
	"fmt"
	"net"
	"strings"

	"github.com/spf13/cobra"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

func (a *app) macvlanGroup() *cobra.Command {
	return newGroup("macvlan", "Manage the MAC allow-list of a macvlan in source mode",
		a.sourceCommand("allow-mac CONTAINER MAC...", "Allow packets from MAC addresses", "allow-mac 4f1c2a 02:00:00:00:00:01", link.AddSourceMAC),
		a.sourceCommand("deny-mac CONTAINER MAC...", "Remove MAC addresses from the allow-list", "deny-mac 4f1c2a 02:00:00:00:00:01", link.RemoveSourceMAC),
		a.sourceCommand("list CONTAINER", "List the allowed MAC addresses", "list 4f1c2a", nil))
}

// sourceView is the allow-list of one interface.
type sourceView struct {
	Container  string   `json:"container"`
	IfName     string   `json:"ifName"`
	Netns      string   `json:"netns"`
	SourceMACs []string `json:"sourceMACs"`
}

// sourceTarget is how the user names a link in a container.
type sourceTarget struct{ container, ifName, netns string }

// sourceCommand prints the allow-list after it has called change, unless nil, for each MAC.
func (a *app) sourceCommand(use, short, example string, change func(*rtnl.Handle, int, net.HardwareAddr) error) *cobra.Command {
	var at sourceTarget
	c := &cobra.Command{
		Use:   use,
		Short: short,
		Long: short + `.

` + containerUsage + `
If another IPAM plugin gives it its addresses, --netns names its network namespace. A
change takes effect at once, and lasts until the container is detached.`,
		Example: "  underlayctl macvlan " + example,
		Args:    cobra.MinimumNArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			at.container = args[0]
			var macs []net.HardwareAddr
			for _, s := range args[1:] {
				mac, err := ipam.ParseMAC("MAC", s)
				if err != nil {
					return asUsageError(err)
				}
				macs = append(macs, mac)
			}
			v, err := a.changeSources(cmd, at, macs, change)
			if err != nil {
				return err
			}
			return a.print(cmd, v, func(t *table) {
				t.Row("CONTAINER", "IFNAME", "MAC")
				for _, mac := range v.SourceMACs {
					t.Row(shortID(v.Container), v.IfName, mac)
				}
			})
		},
	}
	if change == nil {
		c.Args = cobra.ExactArgs(1)
	}
	c.Flags().StringVar(&at.ifName, "ifname", "", "`interface` in the container (default the one in source mode)")
	c.Flags().StringVar(&at.netns, "netns", "", "`path` of the container's network namespace, such as /run/netns/NAME")
	return c
}

func (a *app) changeSources(cmd *cobra.Command, at sourceTarget, macs []net.HardwareAddr, change func(*rtnl.Handle, int, net.HardwareAddr) error) (v sourceView, err error) {
	ns, err := a.openNetns(cmd, &at)
	if err != nil {
		return v, err
	}
	defer ns.Close()
	h, err := rtnl.OpenAt(ns.Fd())
	if err != nil {
		return v, err
	}
	defer h.Close()
	l, err := at.find(h)
	if err != nil {
		return v, err
	}
	for _, mac := range macs {
		if err := change(h, l.Index, mac); err != nil {
			return v, err
		}
	}
	if l, err = h.LinkByIndex(l.Index); err != nil {
		return v, err
	}
	v = sourceView{Container: at.container, IfName: l.Name, Netns: ns.Path(), SourceMACs: sourceMACs(l)}
	if f, ours := ledger.ParseAlias(l.Alias); ours {
		v.Container = f.Attachment.ContainerID
	}
	return v, nil
}

// openNetns opens the network namespace of the container, and completes its ID.
func (a *app) openNetns(cmd *cobra.Command, at *sourceTarget) (*netns.NS, error) {
	if at.netns != "" {
		return netns.Open(at.netns)
	}
	records, err := a.attachmentsOf(cmd, at.container, at.ifName)
	if errors.Is(err, errUnknownContainer) {
		return nil, withHint(err, "if another IPAM plugin gives it its addresses, name its namespace: --netns /run/netns/NAME")
	}
	if err != nil {
		return nil, err
	}
	at.container = records[0].Attachment.ContainerID
	return ledger.OpenNetns(records[0].Netns)
}

// find returns the link, which must be in source mode.
func (at sourceTarget) find(h *rtnl.Handle) (rtnl.Link, error) {
	all, err := h.Links()
	if err != nil {
		return rtnl.Link{}, err
	}
	var found []rtnl.Link
	var others []string
	for _, l := range all {
		f, ours := ledger.ParseAlias(l.Alias)
		switch {
		case at.ifName != "" && l.Name != at.ifName, ours && matchesID(f.Attachment.ContainerID, at.container) == 0:
		case l.Kind == "macvlan" && l.Mode == link.ModeSource:
			found = append(found, l)
		case l.Kind == "macvlan":
			others = append(others, fmt.Sprintf("%s (mode %s)", l.Name, l.Mode))
		case at.ifName != "":
			others = append(others, fmt.Sprintf("%s (%s)", l.Name, l.Kind))
		}
	}
	switch {
	case len(found) == 1:
		return found[0], nil
	case len(found) > 1:
		return rtnl.Link{}, withHint(fmt.Errorf("container %q has %d interfaces in source mode", at.container, len(found)), "choose one with --ifname")
	case len(others) > 0:
		return rtnl.Link{}, fmt.Errorf("container %q has no interface in source mode, and only that has an allow-list; it has %s", at.container, strings.Join(others, ", "))
	}
	return rtnl.Link{}, fmt.Errorf("container %q has no macvlan interface", at.container)
}
