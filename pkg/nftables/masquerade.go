package nftables

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/link"
)

// tablePrefix begins the names of the tables of Masquerade. The subnet follows: each has a table of its own, so an ADD writes
// nothing if the table exists.
const tablePrefix = "underlay-masquerade-"

func tableOf(subnet netip.Prefix) *nftables.Table {
	return inetTable(tablePrefix + strings.ReplaceAll(subnet.String(), ":", "_")) // nft takes no name with a colon
}

// MasqueradedSubnets lists the subnets that Masquerade was called for.
func MasqueradedSubnets() (subnets []netip.Prefix, err error) {
	var tables []*nftables.Table
	err = connect(nil, func(c *nftables.Conn) (err error) {
		tables, err = inetTables(c)
		return err
	})
	if errors.Is(err, ErrUnsupported) {
		return nil, nil
	} else if err != nil {
		return nil, fmt.Errorf("list nftables tables: %w", err)
	}
	for _, t := range tables {
		if name, ours := strings.CutPrefix(t.Name, tablePrefix); ours {
			if subnet, err := netip.ParsePrefix(strings.ReplaceAll(name, "_", ":")); err == nil {
				subnets = append(subnets, subnet)
			}
		}
	}
	return subnets, nil
}

// Masquerade gives packets that leave the subnets, other than multicast, an address of the host as their source (SNAT). subnets is called
// under the lock that Unmasquerade has, too. added are the subnets that had no nftables table.
func Masquerade(ctx context.Context, runDir string, subnets func() ([]netip.Prefix, error)) (added []netip.Prefix, err error) {
	unlock, err := lockTables(ctx, runDir)
	if err != nil {
		return nil, err
	}
	defer unlock()
	enabled, err1 := MasqueradedSubnets()
	wanted, err2 := subnets()
	if err := errors.Join(err1, err2); err != nil {
		return nil, err
	}
	for _, subnet := range wanted {
		if slices.Contains(enabled, subnet) || slices.Contains(added, subnet) {
			continue
		}
		if err := masqueradeSubnet(subnet); err != nil {
			return added, err
		}
		added = append(added, subnet)
		SetConntrackLiberal()
	}
	return added, nil
}

// SetConntrackLiberal makes the kernel translate replies outside of the TCP window, too. Otherwise it answers them with RST, which ends the
// connection. The sysctl exists only while there are rules that need connection tracking, and may be read-only in a container.
func SetConntrackLiberal() { _ = link.SetSysctl("net/netfilter/nf_conntrack_tcp_be_liberal", "1") }

func masqueradeSubnet(subnet netip.Prefix) error {
	f, t := familyOf(subnet.Addr()), tableOf(subnet)
	err := connect(nil, func(c *nftables.Conn) error {
		deleteTable(c, t)
		addChain(c, c.AddTable(t), chain{
			name: "postrouting", kind: nftables.ChainTypeNAT, hook: unix.NF_INET_POST_ROUTING, priority: *nftables.ChainPriorityNATSource,
			rules: []rule{f.rule("out of the subnet", f.prefix(f.saddr, expr.CmpOpEq, subnet), f.prefix(f.daddr, expr.CmpOpNeq, subnet),
				f.prefix(f.daddr, expr.CmpOpNeq, f.multicast), statement{&expr.Masq{FullyRandom: true}})},
		})
		return c.Flush()
	})
	if err != nil {
		return fmt.Errorf("add table inet %s, which needs the kernel modules nf_tables, nft_chain_nat and nft_masq: %w", t.Name, err)
	}
	return nil
}

// Unmasquerade undoes Masquerade for all subnets without an address in use.
func Unmasquerade(ctx context.Context, runDir string, inUse func() ([]netip.Addr, error)) error {
	unlock, err := lockTables(ctx, runDir)
	if err != nil {
		return err
	}
	defer unlock()
	subnets, err := MasqueradedSubnets()
	if err != nil || len(subnets) == 0 {
		return err
	}
	addrs, err := inUse()
	subnets = slices.DeleteFunc(subnets, func(subnet netip.Prefix) bool { return slices.ContainsFunc(addrs, subnet.Contains) })
	if err != nil || len(subnets) == 0 {
		return err
	}
	err = connect(nil, func(c *nftables.Conn) error {
		for _, subnet := range subnets {
			deleteTable(c, tableOf(subnet))
		}
		return c.Flush()
	})
	if err != nil {
		return fmt.Errorf("delete the nftables tables of %v: %w", subnets, err)
	}
	return nil
}

// lockTables locks the nftables tables of Masquerade: another process must not disable masquerading of a subnet that this process has
// just enabled.
func lockTables(ctx context.Context, runDir string) (unlock func(), err error) {
	return fileutil.LockParent(ctx, runDir, "masquerade")
}
