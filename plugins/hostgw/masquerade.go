package main

import (
	"context"
	"fmt"
	"net/netip"
	"os"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/nftables"
)

// enableMasquerade masquerades the subnets of the addresses.
func (c *config) enableMasquerade(ctx context.Context, addrs []ipam.Address) error {
	_, err := nftables.Masquerade(ctx, ipam.RunDir(), func() (subnets []netip.Prefix, err error) {
		for _, a := range addrs {
			subnets = append(subnets, a.Prefix.Masked())
		}
		return subnets, nil
	})
	if err != nil {
		return cni.Errorf(cni.CodeParent, "ipMasq: %w", err)
	}
	return nil
}

// disableMasquerade disables masquerading of subnets without other containers.
func (c *config) disableMasquerade(ctx context.Context, id ipam.AttachmentID) {
	l := client.Host()
	err := nftables.Unmasquerade(ctx, l.RunDir(), func() (inUse []netip.Addr, err error) {
		records, err := l.Addresses(ctx)
		for _, r := range records {
			if r.State == ipam.Allocated && r.Attachment != id {
				inUse = append(inUse, r.Address.Addr())
			}
		}
		return inUse, err
	})
	if err != nil { // DEL succeeds; the next DEL or GC of the network disables it
		fmt.Fprintln(os.Stderr, "underlay: ipMasq:", err)
	}
}
