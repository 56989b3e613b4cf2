package scale

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"golang.org/x/sync/errgroup"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/etcd"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// Beside is an unused address on the subnet of Others.
const Beside = "172.16.0.1/16"

// Others are the other nodes of a cluster, which exist only in the datastore.
type Others struct {
	// Nodes is their number, and Blocks the number of blocks that they own, distributed
	// evenly.
	Nodes, Blocks int
	// Backend is the type of the network that connects them; "" for no network.
	Backend v1alpha1.NetworkType
	// Segment is the VNI of a segment with an endpoint on each node, from the flat pool
	// SegmentPool; 0 for none.
	Segment int
}

// SegmentPool is the pool of the segment's endpoints.
const SegmentPool = "segment"

// Fill writes the records of the other nodes to the datastore at endpoint.
func Fill(ctx context.Context, endpoint string, p datastore.Pool, o Others) error {
	b, err := etcd.New(etcd.Config{Endpoints: []string{endpoint}})
	if err != nil {
		return err
	}
	defer b.Close()
	c := datastore.Client{Backend: b}
	if o.Backend != "" {
		spec := fmt.Sprintf("type: %s, ipam: {pool: %s}", o.Backend, p.Name)
		if o.Backend == v1alpha1.NetworkVXLAN {
			spec += fmt.Sprintf(", vxlan: {vni: %d}", o.Segment+1)
		}
		if err := create(ctx, c, datastore.NetworkKind, p.Name, spec); err != nil {
			return err
		}
	}
	var segment datastore.Pool
	if o.Segment != 0 {
		if segment, err = createPool(ctx, c, SegmentPool, "ipv4: {ranges: [{subnet: 192.168.0.0/16}]}"); err != nil {
			return err
		}
	}
	loaded, err := p.IPAM()
	if err != nil {
		return err
	}
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(64)
	for i := range o.Nodes {
		group.Go(func() error { return join(ctx, c, segment, o.Segment, i) })
	}
	next := loaded.BlockOf(loaded.RangeSets[0][0].First)
	for i := range o.Blocks {
		s := datastore.BlockSpec{Pool: p.UID, PoolName: p.Name, CIDR: next, Node: nodeID(i % o.Nodes), Ledger: "ledger"}
		if next.IsSingleIP() {
			s.InUse, s.MAC, s.Owner = true, mac(i), fmt.Sprint("pod-", i)
		}
		next = after(next)
		group.Go(func() error { _, err := c.CreateBlock(ctx, s); return err })
	}
	return group.Wait()
}

func nodeID(i int) datastore.NodeID { return datastore.NodeID(fmt.Sprint("other-", i)) }

func mac(i int) string { return fmt.Sprintf("02:00:00:00:%02x:%02x", i>>8, i&255) }

// join registers the i-th node and adds its endpoint in a segment.
func join(ctx context.Context, c datastore.Client, pool datastore.Pool, vni, i int) error {
	s := datastore.NodeSpec{Hostname: fmt.Sprint("n", i), Addresses: []netip.Addr{nth(172, 16, i)}}
	var err error
	if vni != 0 {
		s.Segments = []datastore.VTEP{{VNI: vni, Address: s.Addresses[0], Port: ipam.DefaultVXLANPort}}
		_, err = c.CreateBlock(ctx, datastore.BlockSpec{Pool: pool.UID, PoolName: pool.Name, CIDR: netip.PrefixFrom(nth(192, 168, i), 32), Node: nodeID(i), Ledger: "ledger",
			InUse: true, MAC: mac(i), Owner: fmt.Sprint("endpoint-", i)})
	}
	return errors.Join(err, c.SetNode(ctx, nodeID(i), s), c.SetEpoch(ctx, nodeID(i), 1))
}

// nth returns the i-th address of a /16, starting at its second /24.
func nth(a, b byte, i int) netip.Addr { return netip.AddrFrom4([4]byte{a, b, byte(1 + i>>8), byte(i)}) }

// after returns the next block of the same size.
func after(p netip.Prefix) netip.Prefix {
	a := p.Addr().As4()
	n := uint32(a[0])<<24 | uint32(a[1])<<16 | uint32(a[2])<<8 | uint32(a[3])
	n += 1 << (32 - p.Bits())
	return netip.PrefixFrom(netip.AddrFrom4([4]byte{byte(n >> 24), byte(n >> 16), byte(n >> 8), byte(n)}), p.Bits())
}

// CreatePool creates a pool in the datastore at endpoint. spec is YAML in flow style, without the outer braces.
func CreatePool(ctx context.Context, endpoint, name, spec string) (datastore.Pool, error) {
	b, err := etcd.New(etcd.Config{Endpoints: []string{endpoint}})
	if err != nil {
		return datastore.Pool{}, err
	}
	defer b.Close()
	return createPool(ctx, datastore.Client{Backend: b}, name, spec)
}

func createPool(ctx context.Context, c datastore.Client, name, spec string) (datastore.Pool, error) {
	if err := create(ctx, c, datastore.PoolKind, name, spec); err != nil {
		return datastore.Pool{}, err
	}
	return c.Pool(ctx, name)
}

func create(ctx context.Context, c datastore.Client, kind datastore.Kind, name, spec string) error {
	text, err := yaml.YAMLToJSON([]byte("{" + spec + "}"))
	if err != nil {
		return err
	}
	for { // etcd may have just started
		_, err := c.Backend.Create(ctx, datastore.Object{Kind: kind, Meta: datastore.Meta{Name: name}, Spec: text})
		if !errors.Is(err, datastore.ErrUnavailable) || ctx.Err() != nil {
			return err
		}
		time.Sleep(100 * time.Millisecond)
	}
}
