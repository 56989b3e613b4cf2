package underlayctl

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

func (a *app) poolGroup() *cobra.Command {
	return newGroup("pool", "Manage the pools of the cluster, and show those of this node", a.poolCreate(), a.poolDelete(), a.poolList(), a.poolShow(), a.poolUpdate())
}

// poolView is a pool, with the counts of its addresses on this node.
type poolView struct {
	Name string `json:"name"`
	// Cluster is nil for a pool of a network configuration.
	Cluster *datastore.Pool `json:"cluster,omitempty"`
	// RangeSets with the counts on this node; nil if no container of it has used the pool.
	RangeSets []rangeSetView `json:"rangeSets"`
}

type rangeSetView struct {
	Ranges []ipam.Range `json:"ranges"`
	ipam.Counts
	Free uint64 `json:"free"`
}

// poolViews returns the pools of network configurations, and those of the cluster. If the datastore cannot be read, it prints a warning.
func (a *app) poolViews(cmd *cobra.Command) (views []poolView, err error) {
	l := client.Host()
	known, err := l.Pools(cmd.Context())
	if err != nil {
		return nil, err
	}
	byUID := make(map[string]int)
	for _, p := range known {
		v := poolView{Name: p.Name}
		counts, err := l.Counts(cmd.Context(), p)
		if err != nil {
			return nil, err
		}
		for i, n := range counts {
			v.RangeSets = append(v.RangeSets, rangeSetView{p.RangeSets[i], n, n.Allocatable()})
		}
		if p.UID != "" {
			byUID[p.UID] = len(views)
			v.Cluster = &datastore.Pool{Meta: datastore.Meta{Name: p.Name, UID: p.UID}}
		}
		views = append(views, v)
	}
	err = a.withDatastore(func(c datastore.Client) error {
		all, err := c.Pools(cmd.Context())
		for _, p := range all {
			if i, ok := byUID[p.UID]; ok {
				views[i].Cluster = &p
			} else {
				views = append(views, poolView{Name: p.Name, Cluster: &p})
			}
		}
		return skipInvalid(cmd, err)
	})
	if err != nil && !errors.Is(err, errNoDatastore) {
		printError(cmd.ErrOrStderr(), fmt.Errorf("cluster pools are shown as this node knows them: %w", err))
	}
	slices.SortStableFunc(views, func(a, b poolView) int { return strings.Compare(a.Name, b.Name) })
	return views, nil
}

func (a *app) poolList() *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List the pools, with the counts of their addresses",
		Long: `List the pools, with the counts of their addresses: a line for each range set, of
which an attachment gets one address. HERE counts the addresses of this node, and
CLUSTER those of a cluster pool that no container uses on any node. Blocks of more
than one address, such as those of routed pools, count as used.`,
		Example: "  underlayctl pool list",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			views, err := a.poolViews(cmd)
			if err != nil {
				return err
			}
			return a.print(cmd, append([]poolView{}, views...), func(t *table) {
				t.Row("NAME", "MODE", "RANGES", "ALLOCATED HERE", "FREE HERE", "FREE IN CLUSTER", "PROBLEM")
				for _, v := range views {
					mode, free, problem := "local", "", ""
					if p := v.Cluster; p != nil {
						mode = p.Mode
						if p.Status.Usable > 0 {
							free = fmt.Sprintf("%s of %s", countText(p.Status.Free), countText(p.Status.Usable))
						}
						problem = p.Status.Reason
					}
					for _, s := range v.RangeSets {
						t.Row(v.Name, mode, rangesText(s.Ranges), countText(s.Allocated), countText(s.Free), free, problem)
					}
					if len(v.RangeSets) == 0 {
						t.Row(v.Name, mode, "", "", "", free, problem)
					}
				}
			})
		},
	}
}

func (a *app) poolShow() *cobra.Command {
	return &cobra.Command{
		Use:     "show NAME",
		Short:   "Show a pool; of a cluster pool, -o json prints a document for pool update",
		Example: "  underlayctl pool show lan",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			views, err := a.poolViews(cmd)
			if err != nil {
				return err
			}
			i := slices.IndexFunc(views, func(v poolView) bool { return v.Name == args[0] })
			if i < 0 {
				return withHint(fmt.Errorf("there is no pool %q", args[0]), "the pool of a network configuration is known after the first ADD; see: underlayctl pool list")
			}
			v := views[i]
			if a.output == asJSON && v.Cluster != nil && v.Cluster.Mode != "" { // read from the datastore
				return writeJSON(cmd.OutOrStdout(), document(v.Name, v.Cluster.PoolSpec))
			}
			return a.print(cmd, v, func(t *table) { v.print(t) })
		},
	}
}

// document returns the JSON object of a name and a specification, as create and update read it.
func document(name string, spec any) map[string]any {
	text, err := json.Marshal(spec)
	out := map[string]any{"name": name}
	if err == nil {
		err = json.Unmarshal(text, &out)
	}
	if err != nil {
		panic(err) // specifications consist of what has a JSON form
	}
	return out
}

func (v poolView) print(t *table) {
	t.Field("Name", v.Name)
	if p := v.Cluster; p != nil {
		t.Field("Mode", p.Mode)
		t.Field("UID", p.UID)
		t.Field("Tenant", p.Tenant)
		t.Field("Sticky", strings.TrimSpace(p.Sticky+" "+p.StickyFor))
		t.Field("Quota", unlessZero(int(p.Quota)))
		t.Field("Namespaces", strings.Join(p.Namespaces, ", "))
		if p.Status.Usable > 0 {
			t.Field("Free in cluster", fmt.Sprintf("%s of %s", countText(p.Status.Free), countText(p.Status.Usable)))
			t.Field("Nodes", p.Status.Nodes)
		}
		t.Field("Problem", p.Status.Reason)
	}
	for i, s := range v.RangeSets {
		t.Line("")
		t.Field("Range set", i)
		for _, r := range s.Ranges {
			t.Field("Range", fmt.Sprintf("%s of %s", r.Interval, r.Subnet))
			if t.Field("Gateway", r.Gateway); r.BlockSize != 0 {
				t.Field("Gateway", fmt.Sprintf("the first usable address of each /%d block", r.BlockSize))
			}
			t.Field("Excluded", join(r.Exclude, ", "))
		}
		t.Field("Usable", countText(s.Usable))
		t.Field("In blocks of this node", countText(s.InBlocks))
		t.Field("Allocated", s.Allocated)
		t.Field("Cooldown", s.Cooldown)
		t.Field("Reserved", s.Reserved)
		t.Field("Quarantined", s.Quarantined)
		t.Field("Used outside the pool", s.UsedOutsidePool)
		t.Field("Free", countText(s.Free))
	}
}

// countText returns a count as text. Counts are capped at math.MaxInt64, which is shown as ">=2^63".
func countText(n uint64) string {
	if n >= math.MaxInt64 {
		return ">=2^63"
	}
	return strconv.FormatUint(n, 10)
}

func rangesText(set []ipam.Range) string {
	parts := make([]string, len(set))
	for i, r := range set {
		parts[i] = fmt.Sprintf("%s/%d", r.Interval, r.Subnet.Bits())
	}
	return strings.Join(parts, ",")
}

// poolFlags describe a pool of one range.
type poolFlags struct {
	subnet, start, end, gateway string
	exclude                     []string
	mode, tenant                string
	blockSize                   int
	sticky, stickyFor           string
	quota                       int64
	namespaces                  []string
}

func (a *app) poolCreate() *cobra.Command {
	var flags poolFlags
	c := &cobra.Command{
		Use:   "create FILE|-|NAME",
		Short: "Create a cluster pool, from a document or from flags",
		Long: `Create a cluster pool, whose addresses all nodes share.

FILE, or - for stdin, has a JSON object with the keys of conf/docs/reference/pool.jsonc.
With --subnet the argument is the name of the pool, and flags say the rest, which is
enough for a pool of one range. Mode, tenant and block size never change.`,
		Example: `  underlayctl pool create lan --subnet 192.0.2.0/24 --range-start 192.0.2.100 --gateway 192.0.2.1
  underlayctl pool create pods.json`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			text, err := flags.document(cmd, args[0])
			if err != nil {
				return err
			}
			p, err := datastore.LoadPool(text)
			if err != nil {
				return err
			}
			return a.withDatastore(func(c datastore.Client) error {
				p, err := c.CreatePool(cmd.Context(), p)
				if err != nil {
					return err
				}
				if cmd.Flags().Changed("subnet") && flags.gateway == "" && p.Mode == datastore.Flat {
					fmt.Fprintln(cmd.ErrOrStderr(), "# containers get no default route without --gateway")
				}
				return a.print(cmd, document(p.Name, p.PoolSpec), func(t *table) { t.Line("created pool %s", p.Name) })
			})
		},
	}
	f := c.Flags()
	f.StringVar(&flags.subnet, "subnet", "", "`prefix` of the subnet")
	f.StringVar(&flags.start, "range-start", "", "first `address` to allocate (default the first of the subnet)")
	f.StringVar(&flags.end, "range-end", "", "last `address` to allocate (default the last of the subnet)")
	f.StringVar(&flags.gateway, "gateway", "", "`address` of the gateway, for a default route; a routed pool needs none")
	f.StringArrayVar(&flags.exclude, "exclude", nil, "`address`, prefix or first-last that is not allocated; may be repeated")
	f.StringVar(&flags.mode, "mode", datastore.Flat, "`mode`: flat, any address on any node; or routed, whole blocks on a node")
	f.StringVar(&flags.tenant, "tenant", "", "`name` of the tenant, only for a network that is separate at layer 2 (default none)")
	f.IntVar(&flags.blockSize, "block-size", 0, "prefix `length` of blocks (default 32 or 128 in a flat pool, 26 or 122 in a routed one)")
	f.StringVar(&flags.sticky, "sticky", "", "keep released addresses for their owner: `preferred`, or required, even if nothing else is free")
	f.StringVar(&flags.stickyFor, "sticky-for", "", "`duration` of that (default 24h)")
	f.Int64Var(&flags.quota, "quota", 0, "highest `number` of addresses that all nodes together may hold (default no limit)")
	f.StringArrayVar(&flags.namespaces, "namespace", nil, "`name` of a Kubernetes namespace whose pods may choose the pool by annotation; may be repeated (default all)")
	return c
}

// document returns the document of a pool, from the flags or a file.
func (s *poolFlags) document(cmd *cobra.Command, arg string) ([]byte, error) {
	if !cmd.Flags().Changed("subnet") {
		for _, flag := range []string{"range-start", "range-end", "gateway", "exclude", "mode", "tenant", "block-size", "sticky", "sticky-for", "quota", "namespace"} {
			if cmd.Flags().Changed(flag) {
				return nil, usageErrorf("--%s needs --subnet", flag)
			}
		}
		text, err := readDocument(cmd, arg)
		if errors.Is(err, fs.ErrNotExist) {
			err = withHint(err, "to create a pool of that name, add --subnet")
		}
		return text, err
	}
	subnet, err := netip.ParsePrefix(s.subnet)
	if err != nil {
		return nil, usageErrorf("--subnet: %q is not a prefix such as 192.0.2.0/24", s.subnet)
	}
	r := map[string]any{"subnet": s.subnet}
	d := map[string]any{"name": arg, "mode": s.mode, "ranges": [][]any{{r}}}
	set := func(m map[string]any, key string, v any, given bool) {
		if given {
			m[key] = v
		}
	}
	set(r, "rangeStart", s.start, s.start != "")
	set(r, "rangeEnd", s.end, s.end != "")
	set(r, "gateway", s.gateway, s.gateway != "")
	set(r, "exclude", s.exclude, len(s.exclude) > 0)
	blockSize, all := "blockSizeIPv6", "::/0"
	if subnet.Addr().Is4() {
		blockSize, all = "blockSize", "0.0.0.0/0"
	}
	set(d, blockSize, s.blockSize, s.blockSize != 0)
	set(d, "routes", []map[string]string{{"dst": all}}, s.gateway != "")
	set(d, "tenant", s.tenant, s.tenant != "")
	set(d, "sticky", s.sticky, s.sticky != "")
	set(d, "stickyFor", s.stickyFor, s.stickyFor != "")
	set(d, "quota", s.quota, s.quota != 0)
	set(d, "namespaces", s.namespaces, len(s.namespaces) > 0)
	return json.Marshal(d)
}

func (a *app) poolUpdate() *cobra.Command {
	var exclude []string
	c := &cobra.Command{
		Use:   "update FILE|-|NAME",
		Short: "Change a cluster pool",
		Long: `Change a cluster pool into what a document says, which has the form of pool create;
pool show -o json prints one. With --exclude the argument is the name of the pool,
and only that is changed. A container keeps an address that is excluded.`,
		Example: `  underlayctl pool update lan --exclude 192.0.2.15
  underlayctl pool update pods.json`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			name, want := args[0], datastore.Pool{}
			if len(exclude) == 0 {
				text, err := readDocument(cmd, args[0])
				if err == nil {
					want, err = datastore.LoadPool(text)
					name = want.Name
				}
				if err != nil {
					return err
				}
			}
			return a.withDatastore(func(c datastore.Client) error {
				for {
					p, err := c.Pool(cmd.Context(), name)
					if err != nil {
						return err
					}
					if len(exclude) == 0 {
						p.PoolSpec = want.PoolSpec
					} else if err := addExclusions(&p, exclude); err != nil {
						return err
					}
					p, err = c.UpdatePool(cmd.Context(), p)
					if errors.Is(err, datastore.ErrConflict) && !errors.Is(err, datastore.ErrGone) {
						continue // the status has changed, or another operator is faster
					}
					if err != nil {
						return err
					}
					return a.print(cmd, document(p.Name, p.PoolSpec), func(t *table) { t.Line("updated pool %s", p.Name) })
				}
			})
		},
	}
	c.Flags().StringArrayVar(&exclude, "exclude", nil, "`address`, prefix or first-last that is not allocated any more; may be repeated")
	return c
}

// addExclusions adds to those of the pool's only range.
func addExclusions(p *datastore.Pool, exclude []string) error {
	if len(p.Ranges) != 1 || len(p.Ranges[0]) != 1 {
		return withHint(fmt.Errorf("pool %q has several ranges, and --exclude does not say which one is meant", p.Name),
			"change the document that this prints: underlayctl pool show %s -o json", p.Name)
	}
	var r map[string]any
	if err := json.Unmarshal(p.Ranges[0][0], &r); err != nil {
		return err
	}
	all, _ := r["exclude"].([]any)
	for _, e := range exclude {
		if !slices.Contains(all, any(e)) {
			all = append(all, e)
		}
	}
	r["exclude"] = all
	text, err := json.Marshal(r)
	p.Ranges = [][]json.RawMessage{{text}}
	return err
}

func (a *app) poolDelete() *cobra.Command {
	var force bool
	c := &cobra.Command{
		Use:   "delete NAME",
		Short: "Delete a cluster pool that no network and no container uses",
		Long: `Delete a cluster pool that no network and no container uses. Blocks of more than one
address count as used while a node has them.

With --force no more addresses of the pool are allocated on any node, and the pool is
deleted when the last container has released its address. This cannot be undone.`,
		Example: "  underlayctl pool delete pods",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.withDatastore(func(c datastore.Client) error {
				if !force {
					if err := checkUnused(cmd, c, args[0]); err != nil {
						return err
					}
				}
				left, err := c.DeletePool(cmd.Context(), args[0])
				if err != nil {
					return err
				}
				if left > 0 {
					return a.print(cmd, map[string]any{"deleting": args[0], "blocks": left}, func(t *table) {
						t.Line("pool %s allocates no more addresses, and is deleted when nodes have released %s", args[0], plural(left, "block", "blocks"))
					})
				}
				return a.print(cmd, map[string]string{"deleted": args[0]}, func(t *table) { t.Line("deleted pool %s", args[0]) })
			})
		},
	}
	c.Flags().BoolVar(&force, "force", false, "delete a pool that containers use")
	return c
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
