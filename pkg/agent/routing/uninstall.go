package routing

import (
	"context"
	"errors"

	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/nftables"
	"github.com/underlay-cni/underlay/pkg/routetable"
)

// Uninstall removes the routes, VXLAN devices and nftables table of earlier agents from the host. Forwarding stays enabled, as other
// programs may have come to need it.
func Uninstall(ctx context.Context, l *client.Client) error {
	// First, so that no plugin relies on what is removed next.
	if err := l.SetNetworks(nil); err != nil {
		return err
	}
	routes, err := routetable.New(routetable.Config{})
	if err != nil {
		return err
	}
	defer routes.Close()
	err = errors.Join(routes.Apply(ctx, nil), newOverlays(nil).deleteOthers(nil))
	rules, openErr := nftables.New(nftables.Config{})
	if errors.Is(openErr, nftables.ErrUnsupported) {
		return err // no agent has created the table
	} else if openErr != nil {
		return errors.Join(err, openErr)
	}
	defer rules.Close()
	return errors.Join(err, rules.Apply(ctx, nftables.Ruleset{}))
}
