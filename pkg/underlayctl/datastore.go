package underlayctl

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/api"
)

func (a *app) blockGroup() *cobra.Command {
	return newGroup("block", "Show which node holds which block of a pool", a.blockList())
}

// blockView is a block with the name of its node.
type blockView struct {
	// Hostname of the node; "" if the block is reserved, or the node was deleted.
	Hostname string `json:"hostname,omitempty"`
	datastore.BlockSpec
}

func (a *app) blockList() *cobra.Command {
	var pool, node string
	c := &cobra.Command{
		Use:   "list",
		Short: "List the blocks of cluster pools",
		Long: `List the blocks of cluster pools. A block without a node is reserved for its owner.
If a block is one address, IN USE says whether a container uses it or it is quarantined.
OWNER is the pod or container that uses the address or, if it is not in use, had it last.
RESERVED is the interface of that owner for which the pool keeps the address.
STANDBY is the other node of a virtual machine that migrates.`,
		Example: "  underlayctl block list --pool pods --node n1",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.withDatastore(func(c datastore.Client) error {
				ctx := cmd.Context()
				nodes, all, err := nodeViews(cmd, c)
				if err != nil {
					return err
				}
				var onlyPool datastore.Pool
				if pool != "" {
					if onlyPool, err = c.Pool(ctx, pool); err != nil {
						return err
					}
				}
				var onlyNode nodeView
				if node != "" {
					if onlyNode, err = findNode(nodes, node); err != nil {
						return err
					}
				}
				hostnames := map[datastore.NodeID]string{}
				for _, n := range nodes {
					hostnames[n.Node] = n.Hostname
				}
				views := []blockView{}
				for _, b := range all {
					if (pool == "" || b.Pool == onlyPool.UID) && (node == "" || b.Names(onlyNode.Node)) {
						views = append(views, blockView{hostnames[b.Node], b.BlockSpec})
					}
				}
				slices.SortFunc(views, func(a, b blockView) int {
					return cmp.Or(cmp.Compare(a.PoolName, b.PoolName), a.CIDR.Compare(b.CIDR))
				})
				return a.print(cmd, views, func(t *table) {
					t.Row("POOL", "BLOCK", "NODE", "IN USE", "OWNER", "RESERVED", "MAC", "STANDBY")
					for _, b := range views {
						t.Row(b.PoolName, b.CIDR, string(b.Node), yesNo(b.InUse), shortID(b.Owner), b.Reservation.Interface, cmp.Or(b.MAC, b.Reservation.MAC), string(b.Standby))
					}
				})
			})
		},
	}
	c.Flags().StringVar(&pool, "pool", "", "only blocks of this `pool`")
	c.Flags().StringVar(&node, "node", "", "only blocks of this `node`, by ID or hostname")
	return c
}

func (a *app) datastoreGroup() *cobra.Command {
	return newGroup("datastore", "Check and recover the datastore of the cluster", a.datastoreCheck(), a.datastoreRecover())
}

// invalidObjects returns the objects that the error of a list names. err is any other error.
func invalidObjects(listErr error) (all []api.InvalidObject, err error) {
	joined, ok := listErr.(interface{ Unwrap() []error })
	if !ok {
		return nil, listErr
	}
	for _, e := range joined.Unwrap() {
		var o *datastore.InvalidObject
		if !errors.As(e, &o) {
			return nil, listErr
		}
		all = append(all, api.InvalidObject{Kind: o.Kind, Name: o.Name, Reason: o.Err.Error()})
	}
	return all, nil
}

// skipInvalid prints a warning for each object that the error of a list names. It returns any other error.
func skipInvalid(cmd *cobra.Command, listErr error) error {
	all, err := invalidObjects(listErr)
	for _, o := range all {
		printError(cmd.ErrOrStderr(), fmt.Errorf("skipped %s %q, which is invalid: %s", o.Kind, o.Name, o.Reason))
	}
	return err
}

func (a *app) datastoreCheck() *cobra.Command {
	return &cobra.Command{
		Use:     "check",
		Short:   "Read all objects, and list those that are invalid",
		Long:    "Read all objects of the datastore, and list those that are invalid. The exit status is 1\nif there are any, or if the datastore cannot be reached.",
		Example: "  underlayctl datastore check",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.withDatastore(func(c datastore.Client) error {
				ctx := cmd.Context()
				_, err1 := c.Pools(ctx)
				_, err2 := c.Networks(ctx)
				_, err3 := c.Nodes(ctx)
				_, err4 := c.Blocks(ctx, datastore.Selector{})
				views := []api.InvalidObject{}
				for _, err := range []error{err1, err2, err3, err4} {
					invalid, err := invalidObjects(err)
					if err != nil {
						return err
					}
					views = append(views, invalid...)
				}
				err := a.print(cmd, views, func(t *table) {
					if len(views) == 0 {
						t.Line("all objects are valid")
						return
					}
					t.Row("KIND", "NAME", "REASON")
					for _, v := range views {
						t.Row(v.Kind, v.Name, v.Reason)
					}
				})
				if err == nil && len(views) > 0 {
					err = errors.New(plural(len(views), "object is invalid", "objects are invalid"))
				}
				return err
			})
		},
	}
}

func (a *app) datastoreRecover() *cobra.Command {
	return &cobra.Command{
		Use:   "recover",
		Short: "After the datastore was restored from a backup, have nodes take back their blocks",
		Long: `After the datastore was restored from a backup, have all nodes take back the blocks
that they use, whatever the restored records say. Nodes whose agent was started since
the backup do so by themselves. For a minute, no node claims other blocks.`,
		Example: "  underlayctl datastore recover",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.withDatastore(func(c datastore.Client) error {
				nodes, err := c.NodeStates(cmd.Context())
				if err = skipInvalid(cmd, err); err != nil {
					return err
				}
				for _, n := range nodes {
					if err := c.SetEpoch(cmd.Context(), datastore.NodeID(n.Name), 0); err != nil { // behind what the agent remembers
						return err
					}
				}
				return a.print(cmd, map[string]int{"nodes": len(nodes)}, func(t *table) { t.Line("%s will take back their blocks", plural(len(nodes), "node", "nodes")) })
			})
		},
	}
}
