package underlayctl

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

func (a *app) attachmentGroup() *cobra.Command {
	return newGroup("attachment", "Show the interfaces of containers on networks", a.attachmentList(), a.attachmentShow())
}

func (a *app) attachmentList() *cobra.Command {
	var network string
	c := &cobra.Command{
		Use:     "list",
		Short:   "List the attachments of this node",
		Example: "  underlayctl attachment list --network lan",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			records, err := client.Host().Attachments(cmd.Context(), network)
			if err != nil {
				return err
			}
			return a.print(cmd, append([]ipam.AttachmentRecord{}, records...), func(t *table) {
				t.Row("NETWORK", "CONTAINER", "IFNAME", "OWNER", "ADDRESSES", "MAC", "SHARED", "RUNTIME", "SINCE")
				for _, r := range records {
					t.Row(r.Attachment.Network, shortID(r.Attachment.ContainerID), r.Attachment.IfName, ownerText(r), join(r.Addresses, ","), r.MAC,
						sharedText(r.Shared), r.Runtime, r.Since)
				}
			})
		},
	}
	c.Flags().StringVar(&network, "network", "", "only attachments to this `network`")
	return c
}

// attachmentView is an attachment, its addresses, and its link in the kernel.
type attachmentView struct {
	ipam.AttachmentRecord
	Records []ipam.AddressRecord `json:"records"`
	// NetnsGone: the network namespace no longer exists.
	NetnsGone bool `json:"netnsGone,omitempty"`
	// Link is null if there is none.
	Link *linkView `json:"link"`
}

type linkView struct {
	// Name is "" unless KubeVirt has renamed the link.
	Name       string         `json:"name,omitempty"`
	Kind       string         `json:"kind"`
	Mode       string         `json:"mode,omitempty"`
	Flag       string         `json:"flag,omitempty"`
	Up         bool           `json:"up"`
	MTU        int            `json:"mtu"`
	MAC        string         `json:"mac"`
	Addresses  []netip.Prefix `json:"addresses"`
	SourceMACs []string       `json:"sourceMACs,omitempty"`
	// Problem says why no packets pass although the link is up.
	Problem string `json:"problem,omitempty"`
}

func (a *app) attachmentShow() *cobra.Command {
	return &cobra.Command{
		Use:     "show CONTAINER [IFNAME]",
		Short:   "Show the attachments of a container, in the ledger and in the kernel",
		Long:    "Show the attachments of a container, or one of them, in the ledger and in the kernel.\n" + containerUsage,
		Example: "  underlayctl attachment show 4f1c2a eth0",
		Args:    cobra.RangeArgs(1, 2),
		RunE: func(cmd *cobra.Command, args []string) error {
			ifName := ""
			if len(args) > 1 {
				ifName = args[1]
			}
			records, err := a.attachmentsOf(cmd, args[0], ifName)
			if err != nil {
				return err
			}
			var views []attachmentView
			for _, r := range records {
				v := attachmentView{AttachmentRecord: r}
				if _, v.Records, _, err = client.Host().Attachment(cmd.Context(), r.Attachment); err != nil {
					return err
				}
				v.Link, err = readLink(r)
				if errors.Is(err, netns.ErrGone) {
					v.NetnsGone, err = true, nil
				}
				if err != nil {
					return err
				}
				views = append(views, v)
			}
			return a.print(cmd, views, func(t *table) {
				for i, v := range views {
					if i > 0 {
						t.Line("")
					}
					v.print(t)
				}
			})
		},
	}
}

func (v attachmentView) print(t *table) {
	t.Field("Network", v.Attachment.Network)
	t.Field("Container", v.Attachment.ContainerID)
	t.Field("Interface", v.Attachment.IfName)
	for _, r := range v.Records {
		text := r.Address.String()
		if r.Gateway.IsValid() {
			text += " via " + r.Gateway.String()
		}
		if v.Lease == nil {
			text += " of pool " + r.Pool
		}
		t.Field("Address", text)
	}
	if l := v.Lease; l.IsBound() {
		t.Field("Lease", fmt.Sprintf("from %s until %s, to be renewed at %s", l.Server, cell(l.End), cell(l.Renew)))
	} else if l != nil && l.Lost != "" {
		t.Field("Lease", fmt.Sprintf("%s is lost: %s", l.Address.Addr(), l.Lost))
	}
	if v.Lease != nil && v.Lease.Client.Provide != nil {
		t.Field("Client identifier", net.HardwareAddr(v.Lease.Client.Provide[ipam.OptionClientID])) // as servers print it
		t.Field("Host name", string(v.Lease.Client.Provide[ipam.OptionHostName]))
	}
	t.Field("MAC", v.MAC)
	t.Field("Owner", v.Owner)
	t.Field("Machine", machineText(v.Machine))
	t.Field("Shared", sharedText(v.Shared))
	t.Field("Runtime", v.Runtime)
	t.Field("Since", v.Since)
	t.Field("Namespace", netnsText(v.Netns, v.NetnsGone))
	if v.Link == nil {
		t.Field("Link", "missing")
		return
	}
	state := "down"
	if v.Link.Up {
		state = "up"
	}
	kind := strings.TrimSpace(strings.Join([]string{v.Link.Kind, v.Link.Mode, v.Link.Flag}, " "))
	t.Field("Link", fmt.Sprintf("%s, %s, MTU %d, MAC %s, %s", kind, state, v.Link.MTU, v.Link.MAC, join(v.Link.Addresses, " ")))
	t.Field("Renamed to", v.Link.Name)
	t.Field("Problem", v.Link.Problem)
	t.Field("Source MACs", strings.Join(v.Link.SourceMACs, " "))
}

// readLink returns the link of an attachment, nil if there is none.
func readLink(r ipam.AttachmentRecord) (v *linkView, err error) {
	h, l, err := ledger.OpenLink(r)
	var addrs []rtnl.Addr
	if err == nil {
		defer h.Close()
		addrs, err = h.Addrs(l.Index)
	}
	if errors.Is(err, rtnl.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	v = &linkView{Kind: l.Kind, Mode: l.Mode, Flag: l.Flag, Up: l.Up, MTU: l.MTU, MAC: l.MAC.String(), SourceMACs: sourceMACs(l), Addresses: []netip.Prefix{}}
	if ledger.IsRewired(l, r.Attachment) {
		v.Name = l.Name
	}
	for _, x := range addrs {
		v.Addresses = append(v.Addresses, x.Prefix)
	}
	if l.Up && l.Parent != 0 {
		v.Problem, err = hostProblem(l.Parent)
	}
	return v, err
}

// hostProblem returns what is wrong with the interface of an index on the host.
func hostProblem(index int) (string, error) {
	h, err := rtnl.Open()
	if err != nil {
		return "", err
	}
	defer h.Close()
	all, err := h.Links()
	for _, l := range all {
		if l.Index == index {
			return linkProblem(all, l.Name), nil
		}
	}
	return "", err
}

// linkProblem says why no packets pass a link of the host, and what to do: it is down or has no carrier, or its parent. It is "" if
// packets pass, and for a link that is not among all.
func linkProblem(all []rtnl.Link, name string) (problem string) {
	i := slices.IndexFunc(all, func(l rtnl.Link) bool { return l.Name == name })
	for i >= 0 { // a link on a parent that is down has no carrier: the last problem is the cause
		switch l := all[i]; {
		case !l.Up:
			problem = fmt.Sprintf("%s is down; run: ip link set %[1]s up", l.Name)
		case !l.Carrier:
			problem = fmt.Sprintf("%s has no carrier; check its cable and the switch", l.Name)
		}
		if all[i].Kind == "veth" {
			break // its other end is no parent
		}
		i = slices.IndexFunc(all, all[i].IsOn)
	}
	return problem
}

// containerUsage describes the argument CONTAINER.
const containerUsage = "CONTAINER is the beginning of its ID, a pod as NAMESPACE/NAME, a virtual machine\nas NAMESPACE/vm/NAME, or the OWNER of its lease."

// errUnknownContainer is returned for a container without attachments.
var errUnknownContainer = errors.New("the ledger has no attachment")

// matchesID reports how well text names a container: 3 is its ID, 2 the ID without the namespace that ctr and nerdctl put before it, 1 the
// beginning of one of these, and 0 is another container.
func matchesID(id, text string) int {
	switch {
	case id == text:
		return 3
	case strings.HasSuffix(id, "-"+text):
		return 2
	case strings.HasPrefix(id, text) || strings.Contains(id, "-"+text):
		return 1
	}
	return 0
}

// attachmentsOf returns the attachments of the container that has the owner id, or that matchesID prefers; it is an error if there are
// several. ifName, unless empty, is the only interface.
func (a *app) attachmentsOf(cmd *cobra.Command, id, ifName string) ([]ipam.AttachmentRecord, error) {
	records, err := client.Host().Attachments(cmd.Context(), "")
	if err != nil {
		return nil, err
	}
	match := func(r ipam.AttachmentRecord) int {
		if r.Owner == id || r.Lease != nil && r.Lease.Client.Owner == id || !r.Machine.IsZero() && r.Machine.Owner() == id {
			return 3
		}
		return matchesID(r.Attachment.ContainerID, id)
	}
	best := 1
	for _, r := range records {
		best = max(best, match(r))
	}
	records = slices.DeleteFunc(records, func(r ipam.AttachmentRecord) bool {
		return match(r) != best || ifName != "" && r.Attachment.IfName != ifName
	})
	var ids []string
	for _, r := range records {
		ids = append(ids, r.Attachment.ContainerID)
	}
	slices.Sort(ids)
	switch ids = slices.Compact(ids); {
	case len(ids) == 0 && ifName != "":
		return nil, fmt.Errorf("%w of %q in container %q", errUnknownContainer, ifName, id)
	case len(ids) == 0:
		return nil, fmt.Errorf("%w of container %q", errUnknownContainer, id)
	case len(ids) > 1:
		return nil, fmt.Errorf("%q matches several containers: %s", id, strings.Join(ids, ", "))
	}
	return records, nil
}

// ownerText is the owner of an attachment in a list.
func ownerText(r ipam.AttachmentRecord) string {
	if r.Machine.Standby {
		return r.Owner + " (standby)"
	}
	return shortID(r.Owner)
}

// machineText describes the virtual machine of an attachment; "" for none.
func machineText(m ipam.Machine) string {
	if m.Standby {
		return fmt.Sprintf("%s, standby for the migration %s", m.Name, m.Migration)
	}
	return m.Name
}

// sharedText says what an attachment shares with others on the host; "" for nothing.
func sharedText(s ipam.SharedResources) string {
	var parts []string
	if s.VLAN != 0 {
		parts = append(parts, fmt.Sprintf("VLAN %d", s.VLAN))
	}
	if s.HostAccess {
		parts = append(parts, "host shim")
	}
	if s.Segment.VNI != 0 {
		parts = append(parts, fmt.Sprintf("segment %d", s.Segment.VNI))
	}
	if s.NetworkObject != "" {
		parts = append(parts, "routes of "+s.NetworkObject)
	}
	if s.ParentMode != "" {
		parts = append(parts, s.ParentMode)
	}
	text := strings.Join(parts, ", ")
	if s.Parent != "" && text != "" {
		text += " on " + s.Parent
	}
	return text
}

func join[T fmt.Stringer](list []T, separator string) string {
	text := make([]string, len(list))
	for i, x := range list {
		text[i] = x.String()
	}
	return strings.Join(text, separator)
}

// sourceMACs returns the MACs that a macvlan in source mode receives from, sorted.
func sourceMACs(l rtnl.Link) []string {
	out := make([]string, len(l.SourceMACs))
	for i, m := range l.SourceMACs {
		out[i] = m.String()
	}
	slices.Sort(out)
	return out
}
