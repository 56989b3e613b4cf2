package routing

import (
	"context"
	"errors"

	"github.com/underlay-cni/underlay/pkg/routetable"
)

// Uninstall removes the routes and VXLAN devices of earlier agents from the host. Forwarding stays enabled, as other
// programs may have come to need it.
func Uninstall(ctx context.Context) error {
	routes, err := routetable.New(routetable.Config{})
	if err != nil {
		return err
	}
	defer routes.Close()
	return errors.Join(routes.Apply(ctx, nil), newOverlays(nil).deleteOthers(nil))
}
