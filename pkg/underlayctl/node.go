package underlayctl

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/block"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/blocks"
)

func (a *app) nodeGroup() *cobra.Command {
	return newGroup("node", "Manage the nodes of the cluster", a.nodeDelete(), a.nodeDrain(), a.nodeList(), a.nodeStartOffline())
}

// nodeView is a node with what it has.
type nodeView struct {
	Node datastore.NodeID `json:"node"`
	datastore.NodeSpec
	// Connected: its agent has a session.
	Connected bool `json:"connected"`
	// Blocks that it holds.
	Blocks int `json:"blocks"`
}

// nodeViews returns the nodes that have a record or hold blocks, and all blocks.
func nodeViews(cmd *cobra.Command, c datastore.Client) ([]nodeView, []datastore.Block, error) {
	ctx := cmd.Context()
	nodes, err := c.Nodes(ctx)
	if err = skipInvalid(cmd, err); err != nil {
		return nil, nil, err
	}
	sessions, err := c.Backend.Sessions(ctx, datastore.NodeSessions)
	if err != nil {
		return nil, nil, err
	}
	all, err := c.Blocks(ctx, datastore.Selector{})
	if err = skipInvalid(cmd, err); err != nil {
		return nil, nil, err
	}
	views := []nodeView{}
	for _, n := range nodes {
		views = append(views, nodeView{Node: datastore.NodeID(n.Name), NodeSpec: n.NodeSpec})
	}
	for _, b := range all {
		for _, node := range []datastore.NodeID{b.Node, b.Standby} {
			if node == "" {
				continue
			}
			i := slices.IndexFunc(views, func(v nodeView) bool { return v.Node == node })
			if i < 0 {
				i = len(views)
				views = append(views, nodeView{Node: node})
			}
			views[i].Blocks++
		}
	}
	for i := range views {
		_, views[i].Connected = sessions[views[i].Node.Session()]
	}
	slices.SortFunc(views, func(a, b nodeView) int {
		return cmp.Or(strings.Compare(a.Hostname, b.Hostname), strings.Compare(string(a.Node), string(b.Node)))
	})
	return views, all, nil
}

func (a *app) nodeList() *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List the nodes",
		Long: `List the nodes. One whose agent is not connected keeps its blocks, and its containers
their addresses. One without a hostname was deleted, and still has blocks.`,
		Example: "  underlayctl node list",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.withDatastore(func(c datastore.Client) error {
				views, _, err := nodeViews(cmd, c)
				if err != nil {
					return err
				}
				if a.conf.Datastore.Kubernetes != nil {
					fmt.Fprintln(cmd.ErrOrStderr(), "# an agent that has died counts as connected for up to four minutes; "+
						"see: kubectl get pods -A -l app.kubernetes.io/name=underlayd -o wide")
				}
				return a.print(cmd, views, func(t *table) {
					t.Row("HOSTNAME", "NODE", "CONNECTED", "BLOCKS", "ADDRESSES")
					for _, v := range views {
						t.Row(v.Hostname, string(v.Node), yesNo(v.Connected), v.Blocks, join(v.Addresses, ","))
					}
				})
			})
		},
	}
}

// findNode returns a node by its ID, or by its hostname if only one has it.
func findNode(views []nodeView, name string) (nodeView, error) {
	if i := slices.IndexFunc(views, func(v nodeView) bool { return string(v.Node) == name }); i >= 0 {
		return views[i], nil
	}
	found := slices.DeleteFunc(slices.Clone(views), func(v nodeView) bool { return v.Hostname != name })
	switch len(found) {
	case 0:
		return nodeView{}, withHint(fmt.Errorf("there is no node %q", name), "see: underlayctl node list")
	case 1:
		return found[0], nil
	}
	return nodeView{}, withHint(fmt.Errorf("%d nodes have the hostname %q", len(found), name), "give the ID of one, see: underlayctl node list")
}

func (a *app) nodeDelete() *cobra.Command {
	var off bool
	c := &cobra.Command{
		Use:   "delete NODE",
		Short: "Delete a node, by ID or hostname, and free its blocks",
		Long: `Delete a node, by ID or hostname. Its blocks are free after ten minutes. If the node
still runs, it joins again within that time and keeps them.

With --off the blocks are free at once, except addresses that a sticky pool reserves
for their owners. Use it only if the node is switched off: otherwise two containers may
get the same address. If the node announces its blocks by BGP, run this on it before you
switch it off: underlayctl node drain. Otherwise routers send packets for these
addresses to the node for up to two minutes.`,
		Example: "  underlayctl node delete n1",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.withDatastore(func(c datastore.Client) error {
				views, _, err := nodeViews(cmd, c)
				if err != nil {
					return err
				}
				v, err := findNode(views, args[0])
				if err != nil {
					return err
				}
				if err := c.Backend.Challenge(cmd.Context(), v.Node); err != nil {
					return err
				}
				holder, err := c.Backend.Holder(cmd.Context(), v.Node.Session())
				if err != nil {
					return err
				}
				if v.Connected = holder != ""; v.Connected {
					return withHint(fmt.Errorf("the agent of node %q is running", args[0]), "stop it first, there: systemctl disable --now underlayd")
				}
				if err := c.DeleteNode(cmd.Context(), v.Node); err != nil {
					return err
				}
				if off {
					if err := freeBlocks(cmd, c, v.Node); err != nil {
						return err
					}
				}
				return a.print(cmd, v, func(t *table) {
					if off {
						t.Line("deleted node %s and freed its %s", args[0], plural(v.Blocks, "block", "blocks"))
					} else {
						t.Line("deleted node %s; its %s will be free in ten minutes", args[0], plural(v.Blocks, "block", "blocks"))
					}
				})
			})
		},
	}
	c.Flags().BoolVar(&off, "off", false, "the node is switched off: free its blocks at once")
	return c
}

// freeBlocks releases the blocks of a node that is off.
func freeBlocks(cmd *cobra.Command, c datastore.Client, node datastore.NodeID) error {
	all, err := c.Pools(cmd.Context())
	if err = skipInvalid(cmd, err); err != nil {
		return err
	}
	pools := make(map[string]ipam.Pool)
	for _, p := range all {
		loaded, err := p.IPAM()
		if err != nil {
			return err
		}
		pools[p.UID] = loaded
	}
	leader := block.NewLeader(c, func() map[string]ipam.Pool { return pools })
	for {
		// The controller also sees that the node is gone, and requests the release of the same blocks.
		if _, err := leader.RemoveNode(cmd.Context(), node, true); !errors.Is(err, datastore.ErrConflict) {
			return err
		}
	}
}

func (a *app) nodeStartOffline() *cobra.Command {
	var sure bool
	c := &cobra.Command{
		Use:   "start-offline",
		Short: "After a boot without the datastore, use the blocks that this node had",
		Long: `After a boot, a node gets its blocks back from the datastore. If that cannot be
reached, this command takes them from node.json, which the agent has written, so that
containers can start. The node must not have been deleted from the cluster meanwhile:
other nodes would have its blocks by now.`,
		Example: "  underlayctl node start-offline --not-deleted",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if !sure {
				return withHint(usageErrorf("if this node was deleted from the cluster, its addresses are in use elsewhere"), "if it was not, add --not-deleted")
			}
			if a.confErr != nil {
				return a.confErr
			}
			l := client.Host()
			n, err := blocks.StartOffline(cmd.Context(), l.Ledger, a.conf.StateFile(), a.conf.Node)
			if err != nil {
				return err
			}
			l.Notify()
			return a.print(cmd, map[string]int{"blocks": n}, func(t *table) { t.Line("this node uses %s", plural(n, "block", "blocks")) })
		},
	}
	c.Flags().BoolVar(&sure, "not-deleted", false, "this node was not deleted from the cluster")
	return c
}
