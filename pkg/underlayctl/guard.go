package underlayctl

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

func (a *app) guardGroup() *cobra.Command {
	return newGroup("guard", "Show what eBPF programs allow guarded containers", a.guardShow())
}

// guardProblems returns those of a host with guarded containers, each with the way out.
func (a *app) guardProblems(ctx context.Context) (problems []api.Problem, err error) {
	h, err := rtnl.Open()
	if err != nil {
		return nil, err
	}
	defer h.Close()
	links, err := h.Links()
	if err != nil {
		return nil, err
	}
	inUse, err := guard.InUse(h, slices.Values(links))
	if errors.Is(err, unix.EPERM) {
		return nil, nil
	}
	if err != nil || !inUse {
		return nil, err
	}
	if !guard.HasFence() {
		problems = append(problems, guardProblem("NoFence", guard.NoFence, true))
	}
	g, err := guard.Open(ctx, ipam.RunDir())
	if errors.Is(err, guard.ErrNotLoaded) { // the pins were deleted; the next ADD restores them
		return problems, nil
	}
	if err != nil {
		return append(problems, guardProblem("GuardNotRead", err.Error(), false)), nil
	}
	defer g.Close()
	more, err := g.Problems()
	for _, text := range more {
		problems = append(problems, guardProblem("PacketsLost", text, false))
	}
	return problems, err
}

// guardProblem converts a text of package guard, which has the way out after a semicolon.
func guardProblem(name, text string, notice bool) api.Problem {
	message, fix, _ := strings.Cut(text, "; ")
	return api.Problem{Task: "guard", Name: name, Message: message, Fix: cmp.Or(fix, "see the log of the agent"), Notice: notice}
}

// guardView is what the programs know of an attachment.
type guardView struct {
	ipam.AttachmentID
	MAC         string         `json:"mac"`
	Addresses   []netip.Addr   `json:"addresses"`
	Allowed     []netip.Prefix `json:"allowedAddresses,omitempty"`
	AllowedMACs []string       `json:"allowedMACs,omitempty"`
	EtherTypes  []string       `json:"allowedEtherTypes,omitempty"`
	HostAccess  bool           `json:"hostAccess,omitempty"`
	// Port is the state of the port of a virtual machine: active, migrating or passive.
	Port string `json:"port,omitempty"`
	// Groups are the multicast groups that the container has joined. AllGroups: it gets the others, too.
	Groups    []netip.Addr `json:"groups,omitempty"`
	AllGroups bool         `json:"allGroups,omitempty"`
	// Ingress and Egress are the rules of network policies; null if everything is allowed.
	Ingress []string `json:"ingress"`
	Egress  []string `json:"egress"`
	// AwaitsPolicy: the agent has not written the rules yet.
	AwaitsPolicy bool       `json:"awaitsPolicy,omitempty"`
	Flows        int        `json:"flows"`
	Drops        []dropView `json:"drops,omitempty"`
	// denies: some rule does.
	denies bool
}

type dropView struct {
	Reason  string `json:"reason"`
	Packets uint64 `json:"packets"`
	Advice  string `json:"advice"`
}

func (a *app) guardShow() *cobra.Command {
	return &cobra.Command{
		Use:     "show CONTAINER",
		Short:   "Show the addresses, rules and dropped packets of a container",
		Long:    "Show with which addresses a container may send, what network policies allow, and how many of its packets were\ndropped for which reason. " + containerUsage,
		Example: "  underlayctl guard show 4f1c2a",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			records, err := a.attachmentsOf(cmd, args[0], "")
			if err != nil {
				return err
			}
			h, err := rtnl.Open()
			if err != nil {
				return err
			}
			defer h.Close()
			g, err := guard.Open(cmd.Context(), ipam.RunDir())
			if errors.Is(err, guard.ErrNotLoaded) {
				return errors.New("no container of this host has guard")
			}
			if err != nil {
				return err
			}
			defer g.Close()
			var views []guardView
			for _, r := range records {
				end, err := h.LinkByName(link.HostVethName(r.Attachment.String()))
				if errors.Is(err, rtnl.ErrNotFound) {
					continue
				}
				if err != nil {
					return err
				}
				if s, ok, err := g.State(end.Index); err != nil {
					return err
				} else if ok {
					views = append(views, newGuardView(r.Attachment, s))
				}
			}
			if len(views) == 0 {
				return fmt.Errorf("container %s has no guard; it needs \"guard\": true in the configuration of its network", shortID(records[0].Attachment.ContainerID))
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

func newGuardView(id ipam.AttachmentID, s guard.State) guardView {
	v := guardView{AttachmentID: id, Addresses: s.Addresses, Allowed: s.Allowed, Groups: s.Groups, AllGroups: s.AllGroups, AwaitsPolicy: s.AwaitsPolicy, Flows: s.Flows}
	v.MAC, v.HostAccess = s.MAC.String(), s.HostAccess
	switch {
	case s.Passive:
		v.Port = "passive"
	case s.Migrating:
		v.Port = "migrating"
	case s.Machine:
		v.Port = "active"
	}
	for _, r := range s.AllowedMACs {
		v.AllowedMACs = append(v.AllowedMACs, ipam.MACRange(r).String())
	}
	for _, t := range s.EtherTypes {
		v.EtherTypes = append(v.EtherTypes, fmt.Sprintf("%#04x", t))
	}
	for _, d := range s.Drops {
		v.Drops = append(v.Drops, dropView{d.Reason.Name, d.Count, d.Reason.Advice})
	}
	if s.Ingress {
		v.Ingress = []string{}
	}
	if s.Egress {
		v.Egress = []string{}
	}
	for _, r := range s.Rules {
		v.denies = v.denies || r.Deny
		if r.Egress {
			v.Egress = append(v.Egress, describeRule(r))
		} else {
			v.Ingress = append(v.Ingress, describeRule(r))
		}
	}
	return v
}

// describeRule returns text such as "tcp 8080 from 192.0.2.0/24" or "deny everything to 10.0.0.0/8 except 10.0.0.1/32".
func describeRule(r guard.AppliedRule) string {
	text := describePorts(r.Rule)
	if r.Deny {
		text = "deny " + text
	}
	if r.Identity != 0 {
		text += preposition(r.Egress) + join(r.Peers, ", ")
	}
	if len(r.Except) > 0 {
		text += " except " + join(r.Except, ", ")
	}
	return text
}

// preposition stands before the remote address of a connection. egress: the container begins it.
func preposition(egress bool) string {
	if egress {
		return " to "
	}
	return " from "
}

// describePorts returns text such as "tcp 8080".
func describePorts(r guard.Rule) string {
	text := "everything"
	switch r.Protocol {
	case 0:
	case unix.IPPROTO_TCP:
		text = "tcp"
	case unix.IPPROTO_UDP:
		text = "udp"
	case unix.IPPROTO_SCTP:
		text = "sctp"
	case unix.IPPROTO_ICMP:
		text = "icmp"
	case unix.IPPROTO_ICMPV6:
		text = "icmpv6"
	default:
		text = fmt.Sprintf("protocol %d", r.Protocol)
	}
	switch last := r.Port | 0xffff>>r.PortBits; {
	case r.PortBits == 0:
	case last == r.Port:
		text += fmt.Sprintf(" %d", r.Port)
	default:
		text += fmt.Sprintf(" %d-%d", r.Port, last)
	}
	return text
}

func (v guardView) print(t *table) {
	t.Field("Network", v.Network)
	t.Field("Interface", v.IfName)
	t.Field("MAC", v.MAC)
	if v.Port != "" {
		t.Field("Port of a machine", v.Port)
	}
	for _, a := range v.Addresses {
		t.Field("Address", a.String())
	}
	for _, p := range v.Allowed {
		t.Field("Also allowed", p.String())
	}
	for _, mac := range v.AllowedMACs {
		t.Field("Also allowed", "MAC "+mac)
	}
	for _, kind := range v.EtherTypes {
		t.Field("Also allowed", "EtherType "+kind)
	}
	if v.HostAccess {
		t.Field("Also allowed", "any address through the host")
	}
	if v.AllGroups {
		t.Field("Groups", "all")
	} else {
		t.Field("Groups", join(v.Groups, ", "))
	}
	if v.AwaitsPolicy {
		t.Field("Policies", "waiting for the agent to write them; until then, nothing passes")
	}
	for _, d := range []struct {
		name  string
		rules []string
	}{{"Ingress", v.Ingress}, {"Egress", v.Egress}} {
		switch {
		case d.rules == nil:
			t.Field(d.name, "everything")
		case len(d.rules) == 0:
			t.Field(d.name, "nothing")
		}
		for _, r := range d.rules {
			t.Field(d.name, r)
		}
	}
	if v.denies {
		t.Field("Order", "rules with addresses first; then the one with the fewest ports decides")
	}
	if v.Ingress != nil || v.Egress != nil {
		t.Field("Flows", v.Flows)
	}
	for _, d := range v.Drops {
		t.Field("Dropped", fmt.Sprintf("%d: %s (%s)", d.Packets, d.Reason, d.Advice))
	}
}
