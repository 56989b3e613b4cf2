package underlayctl

import (
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

func (a *app) deleteCommand() *cobra.Command {
	var files []string
	var force bool
	c := &cobra.Command{
		Use:   "delete (KIND NAME... | -f FILE)",
		Short: "Delete objects of the cluster",
		Long: `Delete pools, networks or BGP configurations. A pool is only deleted if no network and no
container uses it. Blocks of more than one address count as used while a node has them.

With --force no more addresses of a pool are allocated on any node, and the pool is
deleted when the last container has released its address. This cannot be undone.`,
		Example: "  underlayctl delete network pods\n  underlayctl delete -f lan.yaml",
		RunE: func(cmd *cobra.Command, args []string) error {
			objects, err := objectsToDelete(cmd, args, files)
			if err != nil {
				return err
			}
			return a.withDatastore(func(c datastore.Client) (last error) {
				views := []appliedView{}
				for _, o := range objects { // all of them, so that the command can be repeated after an error
					result, err := deleteObject(cmd, c, o, force)
					if err == nil {
						views = append(views, appliedView{o.Kind, o.Name, result})
						continue
					}
					if last != nil {
						printError(cmd.ErrOrStderr(), last)
					}
					last = hintNotFound(o.Kind, err)
				}
				return errors.Join(a.printApplied(cmd, views), last)
			})
		},
	}
	c.Flags().StringArrayVarP(&files, "filename", "f", nil, "`file` with objects, or - for stdin; may be repeated")
	c.Flags().BoolVar(&force, "force", false, "delete a pool that containers use")
	return c
}

// objectsToDelete returns the objects that the arguments or the files name, networks before their pools.
func objectsToDelete(cmd *cobra.Command, args, files []string) (objects []datastore.Object, err error) {
	if (len(args) > 0) == (len(files) > 0) {
		return nil, usageErrorf("give either a kind and names, or -f")
	}
	if len(files) > 0 {
		objects, err = readObjects(cmd, files)
		slices.SortStableFunc(objects, func(a, b datastore.Object) int { return datastore.CompareKinds(b, a) })
		return objects, err
	}
	r, err := parseResource(args)
	if err == nil && len(r.names) == 0 {
		err = usageErrorf("the name is missing")
	}
	for _, name := range r.names {
		objects = append(objects, datastore.Object{Kind: r.kind, Meta: datastore.Meta{Name: name}})
	}
	return objects, err
}

// deleteObject deletes the object of a kind and a name, and says what has happened to it.
func deleteObject(cmd *cobra.Command, c datastore.Client, o datastore.Object, force bool) (result string, err error) {
	switch o.Kind {
	case datastore.NodeKind, datastore.NodeStateKind:
		return "", withHint(errors.New("the objects of a node are deleted with it"), "underlayctl node delete %s", o.Name)
	case datastore.BlockKind:
		return "", withHint(errors.New("a block is released by its node"), "to free a reserved address: underlayctl address release ADDRESS")
	case datastore.PoolKind:
	default:
		return "deleted", c.Delete(cmd.Context(), o.Kind, o.Name)
	}
	if !force {
		if err := checkUnused(cmd, c, o.Name); err != nil {
			return "", err
		}
	}
	left, err := c.DeletePool(cmd.Context(), o.Name)
	if left > 0 {
		return "allocates no more addresses, and is deleted when nodes have released " + plural(left, "block", "blocks"), err
	}
	return "deleted", err
}

// checkUnused fails if containers may have addresses of a pool, unless its deletion was requested before.
func checkUnused(cmd *cobra.Command, c datastore.Client, name string) error {
	p, err := c.Backend.Get(cmd.Context(), datastore.PoolKind, name) // it may be invalid
	if err != nil {
		return fmt.Errorf("pool %q: %w", name, err)
	}
	if p.Deleting {
		return nil
	}
	all, err := c.Blocks(cmd.Context(), datastore.Selector{Pool: p.UID})
	if err = skipInvalid(cmd, err); err != nil {
		return err
	}
	used := slices.DeleteFunc(all, func(b datastore.Block) bool { return b.Node == "" || !b.InUse })
	if len(used) > 0 {
		return withHint(fmt.Errorf("pool %q is in use: nodes have %s of it", name, plural(len(used), "block", "blocks")),
			"stop its containers, see: underlayctl block list --pool %s. To delete it in any case, add --force; this cannot be undone", name)
	}
	return nil
}
