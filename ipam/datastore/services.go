package datastore

import (
	"context"
	"encoding/json"
	"net/netip"
	"slices"

	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// ServiceAddressSet is a v1alpha1.ServiceAddressSet.
type ServiceAddressSet struct {
	Meta
	ServiceAddresses
}

// ServiceAddresses is a v1alpha1.ServiceAddressSetSpec with parsed values.
type ServiceAddresses struct {
	Prefixes     []netip.Prefix `json:"prefixes,omitempty"`
	ServiceCIDRs []netip.Prefix `json:"serviceCIDRs,omitempty"`
	Omitted      int            `json:"omitted"`
}

// Equal reports whether two have the same addresses.
func (a ServiceAddresses) Equal(b ServiceAddresses) bool {
	return slices.Equal(a.Prefixes, b.Prefixes) && slices.Equal(a.ServiceCIDRs, b.ServiceCIDRs) && a.Omitted == b.Omitted
}

// The controller may be of a newer version, so unknown fields are ignored.
var serviceAddressSets = converter[ServiceAddressSet]{ServiceAddressKind,
	func(s ServiceAddressSet) Object {
		return Object{Kind: ServiceAddressKind, Meta: s.Meta, Spec: encode(s.ServiceAddresses)}
	},
	func(o Object) (ServiceAddressSet, error) {
		s := ServiceAddressSet{Meta: o.Meta}
		err := json.Unmarshal(o.Spec, &s.ServiceAddresses)
		return s, err
	},
}

// SetServiceAddresses creates or updates the ServiceAddressSet, unless it has these addresses.
func (c Client) SetServiceAddresses(ctx context.Context, a ServiceAddresses) error {
	return serviceAddressSets.set(ctx, c, v1alpha1.ServiceAddressSetName, func(m Meta, _ ServiceAddressSet) ServiceAddressSet {
		return ServiceAddressSet{m, a}
	})
}
