package underlayctl

import (
	"errors"

	"github.com/spf13/cobra"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

func (a *app) networkGroup() *cobra.Command {
	return newGroup("network", "Manage the networks of the cluster", a.networkCreate(), a.networkDelete(), a.networkList(), a.networkShow(), a.networkUpdate())
}

const networkDocument = `The document is a JSON object with the keys of conf/docs/reference/network.jsonc.`

func (a *app) networkCreate() *cobra.Command {
	return a.networkWrite(&cobra.Command{
		Use:     "create FILE|-",
		Short:   "Create a network from a document",
		Long:    "Create a network from a document, in a file or on stdin.\n\n" + networkDocument,
		Example: "  underlayctl network create pods.json",
	}, "created", func(cmd *cobra.Command, c datastore.Client, n datastore.Network) (datastore.Network, error) {
		return c.CreateNetwork(cmd.Context(), n)
	})
}

func (a *app) networkUpdate() *cobra.Command {
	return a.networkWrite(&cobra.Command{
		Use:     "update FILE|-",
		Short:   "Change a network into what a document says",
		Long:    "Change a network into what a document says, in a file or on stdin.\n\n" + networkDocument,
		Example: "  underlayctl network update pods.json",
	}, "updated", func(cmd *cobra.Command, c datastore.Client, n datastore.Network) (datastore.Network, error) {
		for {
			old, err := c.Network(cmd.Context(), n.Name)
			if invalid := (*datastore.InvalidObject)(nil); err != nil && !errors.As(err, &invalid) {
				return n, err
			}
			if n.Meta = old.Meta; n.VNI == 0 && n.Type == old.Type {
				n.VNI = old.VNI // it was allocated
			}
			out, err := c.UpdateNetwork(cmd.Context(), n)
			if !errors.Is(err, datastore.ErrConflict) || errors.Is(err, datastore.ErrGone) {
				return out, err
			}
		}
	})
}

// networkWrite completes a command that writes the network of a document.
func (a *app) networkWrite(c *cobra.Command, done string, write func(*cobra.Command, datastore.Client, datastore.Network) (datastore.Network, error)) *cobra.Command {
	c.Args = cobra.ExactArgs(1)
	c.RunE = func(cmd *cobra.Command, args []string) error {
		text, err := readDocument(cmd, args[0])
		if err != nil {
			return err
		}
		n, err := datastore.LoadNetwork(text)
		if err != nil {
			return err
		}
		return a.withDatastore(func(c datastore.Client) error {
			n, err := write(cmd, c, n)
			if err != nil {
				return err
			}
			return a.print(cmd, document(n.Name, n.NetworkSpec), func(t *table) { t.Line("%s network %s", done, n.Name) })
		})
	}
	return c
}

func (a *app) networkDelete() *cobra.Command {
	return &cobra.Command{
		Use:     "delete NAME",
		Short:   "Delete a network; its pool stays",
		Example: "  underlayctl network delete pods",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.withDatastore(func(c datastore.Client) error {
				if err := c.DeleteNetwork(cmd.Context(), args[0]); err != nil {
					return err
				}
				return a.print(cmd, map[string]string{"deleted": args[0]}, func(t *table) { t.Line("deleted network %s", args[0]) })
			})
		},
	}
}

func (a *app) networkList() *cobra.Command {
	return &cobra.Command{
		Use:     "list",
		Short:   "List the networks",
		Long:    "List the networks. PROBLEM says why one is not in use; underlayctl status shows how far\nthis node is with each of them.",
		Example: "  underlayctl network list",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.withDatastore(func(c datastore.Client) error {
				all, err := c.Networks(cmd.Context())
				if err = skipInvalid(cmd, err); err != nil {
					return err
				}
				pools, err := c.Pools(cmd.Context())
				if err = skipInvalid(cmd, err); err != nil {
					return err
				}
				problems, documents := datastore.CheckNetworks(all, pools), []map[string]any{}
				for _, n := range all {
					documents = append(documents, document(n.Name, n.NetworkSpec))
				}
				return a.print(cmd, documents, func(t *table) {
					t.Row("NAME", "TENANT", "POOL", "TYPE", "VNI", "PORT", "DIRECT", "PROBLEM")
					for _, n := range all {
						t.Row(n.Name, n.Tenant, n.Pool, n.Type, unlessZero(n.VNI), unlessZero(n.Port), directRouting(n), problems[n.Name])
					}
				})
			})
		},
	}
}

func (a *app) networkShow() *cobra.Command {
	return &cobra.Command{
		Use:     "show NAME",
		Short:   "Show a network; -o json prints a document for network update",
		Example: "  underlayctl network show pods -o json",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.withDatastore(func(c datastore.Client) error {
				n, err := c.Network(cmd.Context(), args[0])
				if errors.Is(err, datastore.ErrNotFound) {
					err = withHint(err, "networks that are defined only in CNI configurations are not in the datastore; see: underlayctl attachment list --network %s", args[0])
				}
				if err != nil {
					return err
				}
				return a.print(cmd, document(n.Name, n.NetworkSpec), func(t *table) {
					t.Field("Name", n.Name)
					t.Field("Tenant", n.Tenant)
					t.Field("Pool", n.Pool)
					t.Field("Type", n.Type)
					t.Field("VNI", unlessZero(n.VNI))
					t.Field("Port", unlessZero(n.Port))
					t.Field("Direct routing", directRouting(n))
					if n.ViaRouters {
						t.Field("Via routers", yesNo(n.ViaRouters))
					}
				})
			})
		},
	}
}

// unlessZero returns n, or "" if n is 0, which means that the value is not set.
func unlessZero(n int) any {
	if n == 0 {
		return ""
	}
	return n
}

// directRouting is empty where it has no meaning.
func directRouting(n datastore.Network) string {
	if n.Type != datastore.VXLAN {
		return ""
	}
	return yesNo(n.DirectRouting)
}

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}
