package main

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
)

// allocated are the numbers of allocated addresses, out of a /16, at which the IPAM
// plugins are measured.
var allocated = []int{0, 1000, 10000, 50000, 60000}

// levels measures the IPAM plugins alone, called as by libcni.
func (b *bench) levels(ctx context.Context) error {
	var variants []variant
	for _, level := range allocated {
		for _, plugin := range []string{ipamHostLocal, ipamOurs} {
			v, err := b.filled(plugin, level)
			if err != nil {
				return fmt.Errorf("%s with %d allocated: %w", plugin, level, err)
			}
			variants = append(variants, v)
		}
	}
	return b.alternate(ctx, sectionLevels, max(1, b.rounds/6), variants)
}

// filled returns a variant of an IPAM plugin whose first addresses are already allocated.
func (b *bench) filled(plugin string, level int) (variant, error) {
	name := levelName(plugin, level)
	dir := b.dirs("levels", name)
	section := ipv4.ipam(plugin)
	section["dataDir"] = dir.data
	conf := object{"type": plugin, "ipam": section}
	binaries, fill := referenceDir(b.scratch), fillHostLocal
	if plugin == ipamOurs {
		binaries, fill = b.bin, makeLedger
	}
	v, err := newVariant(name, binaries, dir, conf)
	if err != nil {
		return variant{}, err
	}
	if plugin == ipamHostLocal && level >= 10000 {
		v.every = level / 5000 // the calls take seconds
	}
	return v, fill(dir, level)
}

// levelName returns the name of the variant with this number of allocated addresses.
func levelName(plugin string, level int) string {
	return fmt.Sprintf("%s, %d allocated", plugin, level)
}

// fillHostLocal writes host-local's files: one for each address with its container, and
// one with the last allocated address.
func fillHostLocal(d dirs, n int) error {
	dir := filepath.Join(d.data, network)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	last := netip.MustParseAddr(ipv4.gateway)
	for i := range n {
		last = last.Next()
		container := fmt.Sprintf("%s\r\neth0", containerID(i))
		if err := os.WriteFile(filepath.Join(dir, last.String()), []byte(container), 0o600); err != nil {
			return err
		}
	}
	return os.WriteFile(filepath.Join(dir, "last_reserved_ip.0"), []byte(last.String()), 0o600)
}

// makeLedger creates the ledger of a variant as if n containers had been found. The
// measured programs cannot do that, because they are not in the host's mount namespace.
func makeLedger(d dirs, n int) error {
	subnet := netip.MustParsePrefix(ipv4.subnet)
	gateway := netip.MustParseAddr(ipv4.gateway)
	found := make([]ipam.DiscoveredAttachment, n)
	last := gateway
	for i := range found {
		last = last.Next()
		found[i] = ipam.DiscoveredAttachment{
			Attachment: ipam.AttachmentID{Network: network, ContainerID: containerID(i), IfName: "eth0"},
			Pool:       network,
			Addresses:  []ipam.Address{{Prefix: netip.PrefixFrom(last, subnet.Bits()), Gateway: gateway}},
		}
	}
	l := ledger.New(ledger.Options{
		RunDir: d.run, AuditLog: filepath.Join(d.data, "audit.jsonl"),
		Discover: func() ([]ipam.DiscoveredAttachment, error) { return found, nil },
		Logf:     func(string, ...any) {},
	})
	_, err := l.Pools(context.Background())
	return err
}

func containerID(i int) string { return fmt.Sprintf("found-%06d", i) }
