package datastore

import (
	"context"
	"encoding/json"
	"net/netip"

	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// ControllerSet is a v1alpha1.ControllerSet.
type ControllerSet struct {
	Meta        `json:"-"`
	Controllers []Controller `json:"controllers,omitempty"`
}

// Controller is a v1alpha1.Controller with parsed values.
type Controller struct {
	Hostname  string           `json:"hostname"`
	Addresses []netip.AddrPort `json:"addresses"`
	PublicKey string           `json:"publicKey"`
}

// The controller may be of a newer version, so unknown fields are ignored.
var controllerSets = converter[ControllerSet]{ControllerKind,
	func(s ControllerSet) Object { return Object{Kind: ControllerKind, Meta: s.Meta, Spec: encode(s)} },
	func(o Object) (ControllerSet, error) {
		s := ControllerSet{Meta: o.Meta}
		err := json.Unmarshal(o.Spec, &s)
		return s, err
	},
}

// ChangeControllers creates or updates the ControllerSet. change gets its controllers, none if it is invalid, and returns the new
// ones. It is called again if another process has written meanwhile.
func (c Client) ChangeControllers(ctx context.Context, change func([]Controller) []Controller) error {
	return controllerSets.set(ctx, c, v1alpha1.ControllerSetName, func(m Meta, s ControllerSet) ControllerSet {
		return ControllerSet{m, change(s.Controllers)}
	})
}
