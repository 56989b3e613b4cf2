package underlayctl

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/api"
)

// statusView is the state of this node.
type statusView struct {
	// Agent says why there is no status of the agent.
	Agent string `json:"agent,omitempty"`
	*api.Status
	// Problems are those that the agent reports, and those of guard.
	Problems    []api.Problem  `json:"problems,omitempty"`
	Attachments int            `json:"attachments"`
	Addresses   map[string]int `json:"addresses"`
	// Leases counts those of DHCP servers. FirstLeaseEnd is when the first one ends unless it is renewed.
	Leases        int       `json:"leases,omitempty"`
	FirstLeaseEnd time.Time `json:"firstLeaseEnd,omitzero"`
}

func (v *statusView) countLeases(ctx context.Context) error {
	all, err := client.Host().Attachments(ctx, "")
	for _, r := range all {
		if !r.Lease.IsBound() {
			continue
		}
		if v.Leases++; v.Leases == 1 || r.Lease.End.Before(v.FirstLeaseEnd) {
			v.FirstLeaseEnd = r.Lease.End
		}
	}
	return err
}

func (a *app) statusCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show the state of this node, and what to fix",
		Long: `Show the state of this node: its problems, each with what to do, its ledger and agent,
and how far it is with the routes of each network.

The exit status is 1 if there is a problem, such as a duplicate address, an etcd member
that does not answer, or a network policy without effect; a notice does not count. It is
also 1 if the ledger cannot be used and, on a host with a datastore or DHCP leases, if
the agent does not answer or cannot reach the datastore.`,
		Example: "  underlayctl status",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			var v statusView
			info, err := client.Host().Info(cmd.Context())
			if err != nil {
				return err
			}
			v.Attachments, v.Addresses = info.Attachments, info.Addresses
			if err := v.countLeases(cmd.Context()); err != nil {
				return err
			}
			if v.Problems, err = a.guardProblems(cmd.Context()); err != nil {
				return err
			}
			client := a.agent()
			defer client.Close()
			s, err := client.Status(cmd.Context())
			if v.Status = &s; err != nil {
				v.Agent, v.Status = err.Error(), nil
			}
			all := slices.Concat(s.Problems, v.Problems)
			problems := slices.DeleteFunc(slices.Clone(all), func(p api.Problem) bool { return p.Notice })
			v.Problems = slices.Concat(problems, slices.DeleteFunc(all, func(p api.Problem) bool { return !p.Notice }))
			if err := a.print(cmd, v, func(t *table) { v.print(t) }); err != nil {
				return err
			}
			switch {
			case v.Status != nil && v.Datastore != "":
				return fmt.Errorf("the datastore cannot be reached: %s", v.Datastore)
			case v.Status == nil && v.Leases > 0:
				return fmt.Errorf("without the agent, no DHCP lease is renewed: a container loses its address at %s", cell(v.FirstLeaseEnd))
			case v.Status == nil && a.conf.Datastore != nil:
				return errors.New("without the agent, this node claims no addresses of cluster pools")
			case len(problems) > 0:
				return fmt.Errorf("this node has %s", plural(len(problems), "problem", "problems"))
			}
			return nil
		},
	}
}

func (v statusView) print(t *table) {
	for _, p := range v.Problems {
		if p.Notice {
			t.Field("Notice", p)
		} else {
			t.Field("Problem", p)
		}
	}
	if len(v.Problems) > 0 {
		t.Line("")
	}
	if v.Status != nil {
		t.Field("Node", string(v.Node))
		t.Field("Hostname", v.Hostname)
		t.Field("Agent", "running, version "+v.Version)
		t.Field("Starting", strings.Join(v.Pending, ", "))
	} else {
		t.Field("Agent", v.Agent)
	}
	t.Field("Attachments", v.Attachments)
	t.Field("Addresses", fmt.Sprintf("%d allocated, %d in cooldown, %d reserved, %d quarantined",
		v.Addresses["allocated"], v.Addresses["cooldown"], v.Addresses["reserved"], v.Addresses["quarantined"]))
	if v.Leases > 0 {
		t.Field("DHCP leases", fmt.Sprintf("%d; the first ends at %s", v.Leases, cell(v.FirstLeaseEnd)))
	}
	if v.Status == nil {
		return
	}
	if v.Drained {
		t.Field("BGP", "the node is drained and announces no routes; to end this: underlayctl node drain --undo")
	}
	if v.Routing == nil {
		return
	}
	r := v.Routing
	t.Field("Peers reach it at", join(r.Addresses, ", "))
	if len(r.Networks) == 0 {
		return
	}
	t.Line("")
	t.Row("NETWORK", "TYPE", "POOL", "READY", "MASQUERADE", "BLOCKS HERE", "REASON")
	for _, n := range r.Networks {
		t.Row(n.Name, n.Type, n.Pool, yesNo(n.Ready), yesNo(n.Masquerade), join(n.Own, ","), n.Reason)
	}
}

func (a *app) peerGroup() *cobra.Command {
	return newGroup("peer", "Show how this node reaches the containers of others", a.peerList())
}

func (a *app) peerList() *cobra.Command {
	var network string
	c := &cobra.Command{
		Use:   "list",
		Short: "List the nodes that have blocks of routed networks, and how they are reached",
		Long: `List the nodes that have blocks of routed networks, and how this node reaches them:
direct, by routes through an address on a subnet of this node; vxlan, at the VTEP in
ADDRESS; routed, by a router of the site, which needs a route to BLOCKS; unresponsive,
directly, but without an answer; pending or failed, while a route is missing;
unreachable, if there is no way.`,
		Example: "  underlayctl peer list --network pods",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			client := a.agent()
			defer client.Close()
			all, err := client.Peers(cmd.Context(), network)
			if err != nil {
				return err
			}
			return a.print(cmd, all, func(t *table) {
				t.Row("NETWORK", "NODE", "STATE", "ADDRESS", "INTERFACE", "BLOCKS", "REASON")
				for _, p := range all {
					t.Row(p.Network, nodeName(p.Hostname, p.Node), string(p.State), p.Address, p.Interface, join(p.Blocks, ","), p.Reason)
				}
			})
		},
	}
	c.Flags().StringVar(&network, "network", "", "only peers of this `network`")
	return c
}

// nodeName returns the hostname, or the ID of a node without one.
func nodeName(hostname string, id datastore.NodeID) string {
	if hostname != "" {
		return hostname
	}
	return string(id)
}

func (a *app) segmentGroup() *cobra.Command {
	return newGroup("segment", "Show the VXLAN segments of this node", a.segmentList(), a.segmentShow())
}

func (a *app) segmentList() *cobra.Command {
	return &cobra.Command{
		Use:     "list",
		Short:   "List the segments that this node has attachments in",
		Example: "  underlayctl segment list",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			client := a.agent()
			defer client.Close()
			all, err := client.Segments(cmd.Context())
			if err != nil {
				return err
			}
			return a.print(cmd, all, func(t *table) {
				t.Row("VNI", "NETWORK", "PORT", "PARENT", "VTEP", "MTU", "NODES", "ENDPOINTS", "REASON")
				for _, s := range all {
					t.Row(s.VNI, s.Network, s.Port, s.Parent, s.VTEP, unlessZero(s.MTU), len(s.Nodes), len(s.Endpoints), s.Reason)
				}
			})
		},
	}
}

func (a *app) segmentShow() *cobra.Command {
	return &cobra.Command{
		Use:     "show VNI",
		Short:   "Show the nodes and endpoints of a segment",
		Example: "  underlayctl segment show 5001",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			vni, err := strconv.Atoi(args[0])
			if err != nil || vni < 1 || vni > ipam.MaxVNI {
				return usageErrorf("%q is not a VNI between 1 and %d", args[0], ipam.MaxVNI)
			}
			client := a.agent()
			defer client.Close()
			all, err := client.Segments(cmd.Context())
			if err != nil {
				return err
			}
			i := slices.IndexFunc(all, func(s api.Segment) bool { return s.VNI == vni })
			if i < 0 {
				return fmt.Errorf("this node has no attachment in a segment of VNI %d", vni)
			}
			s := all[i]
			return a.print(cmd, s, func(t *table) {
				t.Field("VNI", s.VNI)
				t.Field("Network", s.Network)
				t.Field("Port", s.Port)
				t.Field("Parent", s.Parent)
				t.Field("VTEP", s.VTEP)
				t.Field("MTU", unlessZero(s.MTU))
				t.Field("Reason", s.Reason)
				t.Line("")
				t.Row("NODE", "VTEP", "PORT", "REASON")
				for _, n := range s.Nodes {
					t.Row(nodeName(n.Hostname, n.Node), n.VTEP, n.Port, n.Reason)
				}
				if len(s.Endpoints) > 0 {
					t.Line("")
					t.Row("ADDRESS", "MAC", "NODE", "REASON")
				}
				for _, e := range s.Endpoints {
					t.Row(e.Address, e.MAC, nodeName(e.Hostname, e.Node), e.Reason)
				}
			})
		},
	}
}

func (a *app) eventGroup() *cobra.Command {
	return newGroup("event", "Show recent events of this node", a.eventList())
}

func (a *app) eventList() *cobra.Command {
	var kind string
	var follow bool
	kinds := fmt.Sprint(api.EventKinds())
	c := &cobra.Command{
		Use:   "list",
		Short: "List what has happened since the agent was started",
		Long: `List what has happened on this node since the agent was started. It remembers the last
4096 events; its log has all of them. Kinds: ` + strings.Trim(strings.ReplaceAll(kinds, " ", ", "), "[]") + ".",
		Example: "  underlayctl event list --follow --kind addressConflict",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if kind != "" && !slices.Contains(api.EventKinds(), api.EventKind(kind)) {
				return usageErrorf("--kind: %q is none of %s", kind, kinds)
			}
			client := a.agent()
			defer client.Close()
			events := []api.Event{}
			err := client.Events(cmd.Context(), 0, follow, func(e api.Event) error {
				switch {
				case kind != "" && string(e.Kind) != kind:
				case !follow:
					events = append(events, e)
				case a.output == asJSON || a.output == asYAML: // a line of JSON is YAML, too
					return json.NewEncoder(cmd.OutOrStdout()).Encode(e)
				default:
					return writeEvent(cmd.OutOrStdout(), e)
				}
				return nil
			})
			if follow && cmd.Context().Err() != nil {
				return nil // interrupted
			}
			if err == nil && follow {
				err = errors.New("the agent has ended")
			}
			if err != nil || follow {
				return err
			}
			return a.print(cmd, events, func(t *table) {
				t.Row("TIME", "KIND", "POOL", "ADDRESS", "CONTAINER", "MESSAGE")
				for _, e := range events {
					t.Row(e.Time, string(e.Kind), e.Pool, eventAddress(e), shortID(e.Container), e.Message)
				}
			})
		},
	}
	c.Flags().StringVar(&kind, "kind", "", "only events of this `kind`")
	c.Flags().BoolVar(&follow, "follow", false, "go on with new events, until interrupted")
	return c
}

// writeEvent writes a line with columns of fixed width: a table would be written at the end.
func writeEvent(w io.Writer, e api.Event) error {
	orDash := func(s string) string {
		if s == "" {
			return "-"
		}
		return s
	}
	_, err := fmt.Fprintf(w, "%s  %-19s  %-8s  %-15s  %-12s  %s\n", e.Time.UTC().Format(time.RFC3339), e.Kind, orDash(e.Pool), orDash(eventAddress(e)), orDash(shortID(e.Container)), e.Message)
	return err
}

func eventAddress(e api.Event) string {
	switch {
	case e.Address.IsValid():
		return e.Address.String()
	case e.Block.IsValid():
		return e.Block.String()
	}
	return ""
}
