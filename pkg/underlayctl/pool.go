package underlayctl

import (
	"errors"
	"fmt"
	"math"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/utils/ptr"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

func (a *app) poolGroup() *cobra.Command {
	return newGroup("pool", "Show how this node uses pools, and create or narrow a cluster pool by flags", a.poolCreate(), a.poolExclude(), a.poolList(), a.poolShow())
}

// poolView is a pool, with the counts of its addresses on this node.
type poolView struct {
	Name string `json:"name"`
	// Cluster is nil for a pool of a network configuration.
	Cluster *clusterPoolView `json:"cluster,omitempty"`
	// RangeSets with the counts on this node; nil if no container of it has used the pool.
	RangeSets []rangeSetView `json:"rangeSets"`
}

// clusterPoolView has only the UID if the datastore cannot be read.
type clusterPoolView struct {
	UID    string                `json:"uid"`
	Spec   v1alpha1.IPPoolSpec   `json:"spec,omitzero"`
	Status v1alpha1.IPPoolStatus `json:"status,omitzero"`
}

// free returns how many addresses are free in the cluster; "" if that is not known.
func (p clusterPoolView) free() string {
	if p.Status.Usable == 0 {
		return ""
	}
	return fmt.Sprintf("%s of %s", countText(uint64(p.Status.Free)), countText(uint64(p.Status.Usable)))
}

// problem returns why the pool is not ready; "" if it is.
func (p clusterPoolView) problem() string {
	if c := meta.FindStatusCondition(p.Status.Conditions, v1alpha1.ConditionReady); c != nil && c.Status != metav1.ConditionTrue {
		return c.Message
	}
	return ""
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
			v.Cluster = &clusterPoolView{UID: p.UID}
		}
		views = append(views, v)
	}
	err = a.withDatastore(func(c datastore.Client) error {
		all, err := c.Pools(cmd.Context())
		for _, p := range all {
			cluster := &clusterPoolView{p.UID, p.Spec, p.Status}
			if i, ok := byUID[p.UID]; ok {
				views[i].Cluster = cluster
			} else {
				views = append(views, poolView{Name: p.Name, Cluster: cluster})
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
					mode, free, problem := "Local", "", ""
					if p := v.Cluster; p != nil {
						mode, free, problem = string(p.Spec.Mode), p.free(), p.problem()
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
		Short:   "Show a pool, with the counts of its addresses on this node",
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
			return a.print(cmd, v, func(t *table) { v.print(t) })
		},
	}
}

func (v poolView) print(t *table) {
	t.Field("Name", v.Name)
	if p := v.Cluster; p != nil {
		t.Field("Mode", p.Spec.Mode)
		t.Field("UID", p.UID)
		t.Field("Tenant", p.Spec.Tenant)
		t.Field("Free in cluster", p.free())
		t.Field("Problem", p.problem())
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
	spec      v1alpha1.IPPoolSpec
	only      v1alpha1.Range
	blockSize int32
}

func (a *app) poolCreate() *cobra.Command {
	var flags poolFlags
	c := &cobra.Command{
		Use:   "create NAME --subnet PREFIX",
		Short: "Create a cluster pool of one range",
		Long: `Create a cluster pool of one range, whose addresses all nodes share. Mode, tenant and
block size never change. For other pools, and for changes, see: underlayctl apply.`,
		Example: "  underlayctl pool create lan --subnet 192.0.2.0/24 --start 192.0.2.100 --gateway 192.0.2.1",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			spec, err := flags.poolSpec()
			if err != nil {
				return err
			}
			if err := a.withDatastore(func(c datastore.Client) error {
				return create(cmd, c, newObject(datastore.PoolKind, args[0], spec))
			}); err != nil {
				return err
			}
			if flags.only.Gateway == "" && spec.Mode == v1alpha1.PoolFlat {
				fmt.Fprintln(cmd.ErrOrStderr(), "# containers get no default route without --gateway")
			}
			return a.printApplied(cmd, []appliedView{{datastore.PoolKind, args[0], string(datastore.Created)}})
		},
	}
	f, r, s := c.Flags(), &flags.only, &flags.spec
	f.StringVar((*string)(&r.Subnet), "subnet", "", "`prefix` of the subnet")
	f.StringVar((*string)(&r.Start), "start", "", "first `address` to allocate (default the first of the subnet)")
	f.StringVar((*string)(&r.End), "end", "", "last `address` to allocate (default the last of the subnet)")
	f.StringVar((*string)(&r.Gateway), "gateway", "", "`address` of the gateway, for a default route; a Routed pool needs none")
	f.StringArrayVar(&r.Exclude, "exclude", nil, "`address`, prefix or first-last that is not allocated; may be repeated")
	f.StringVar((*string)(&s.Mode), "mode", string(v1alpha1.PoolFlat), "`mode`: Flat, any address on any node; or Routed, whole blocks on a node")
	f.StringVar((*string)(&s.Tenant), "tenant", "", "`name` of the tenant, only for a network that is separate at layer 2 (default none)")
	f.Int32Var(&flags.blockSize, "block-size", 0, "prefix `length` of blocks (default 32 or 128 in a Flat pool, 26 or 122 in a Routed one)")
	f.BoolVar(&s.Sticky, "sticky", false, "reserve addresses for the pods of StatefulSets, and for the names of other containers")
	f.StringVar((*string)(&s.StickyFor), "sticky-for", "", "`duration` for which the name of a container that has ended keeps them (default 24h)")
	f.Int64Var(&s.Quota.Total, "quota", 0, "highest `number` of addresses that all nodes together may hold (default no limit)")
	return c
}

func (f poolFlags) poolSpec() (v1alpha1.IPPoolSpec, error) {
	s, addresses, all := f.spec, &v1alpha1.Addresses{Ranges: []v1alpha1.Range{f.only}}, v1alpha1.CIDR("0.0.0.0/0")
	switch subnet, err := netip.ParsePrefix(string(f.only.Subnet)); {
	case f.only.Subnet == "":
		return s, withHint(usageErrorf("--subnet is missing"), "to create the pool of a file: underlayctl apply -f FILE")
	case err != nil:
		return s, usageErrorf("--subnet: %q is not a prefix such as 192.0.2.0/24", f.only.Subnet)
	case subnet.Addr().Is4():
		s.IPv4, s.BlockSize.IPv4 = addresses, f.blockSize
	default:
		s.IPv6, s.BlockSize.IPv6, all = addresses, f.blockSize, "::/0"
	}
	if f.only.Gateway != "" {
		s.Routes = []v1alpha1.Route{{Dst: all}}
	}
	return s, nil
}

func (a *app) poolExclude() *cobra.Command {
	return &cobra.Command{
		Use:   "exclude NAME ADDRESS...",
		Short: "Take addresses out of a cluster pool",
		Long: `Take addresses out of a cluster pool: each argument is an address, a prefix or first-last,
and is added to exclude of the ranges in its subnet. A container keeps its address.`,
		Example: "  underlayctl pool exclude lan 192.0.2.15",
		Args:    cobra.MinimumNArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			var o datastore.Object
			err := a.withDatastore(func(c datastore.Client) (err error) {
				if o, err = c.Backend.Get(cmd.Context(), datastore.PoolKind, args[0]); err != nil {
					return hintNotFound(datastore.PoolKind, fmt.Errorf("pool %q: %w", args[0], err))
				}
				if err := o.Check(); err != nil { // unknown fields would be lost
					return withHint(&datastore.InvalidObject{Object: o, Err: err}, "correct it with: underlayctl apply -f FILE")
				}
				spec := o.AsPool().Spec
				err = addExclusions(&spec, args[1:])
				o.Spec = newObject(o.Kind, o.Name, spec).Spec
				return err
			})
			if err != nil {
				return err
			}
			return a.apply(cmd, false, o)
		},
	}
}

// addExclusions adds each exclusion to the ranges in whose subnet it begins.
func addExclusions(s *v1alpha1.IPPoolSpec, exclusions []string) error {
	for _, x := range exclusions {
		first, _ := netip.ParseAddr(x[:strings.IndexAny(x+"/", "/-")])
		found := false
		for _, family := range []*v1alpha1.Addresses{s.IPv4, s.IPv6} {
			for i, r := range ptr.Deref(family, v1alpha1.Addresses{}).Ranges {
				if subnet, _ := netip.ParsePrefix(string(r.Subnet)); !subnet.Contains(first) {
					continue
				}
				if found = true; !slices.Contains(r.Exclude, x) {
					family.Ranges[i].Exclude = append(r.Exclude, x)
				}
			}
		}
		if !found {
			return fmt.Errorf("%s is in no subnet of the pool", x)
		}
	}
	return nil
}
