package controller

import (
	"context"
	"fmt"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// All agents receive each version of the ServiceAddressSet, and change the routes of their pods. So the changes that follow a
// write are collected for servicesInterval, or for servicesIntervalPerNode of each node if that is longer: 5 s at 5,000 nodes.
const servicesInterval, servicesIntervalPerNode = 500 * time.Millisecond, time.Millisecond

// syncServices publishes the addresses of Services if they have changed.
func (t *term) syncServices(ctx context.Context, c *cluster) {
	if t.kubernetes == nil {
		return
	}
	want, known := t.kubernetes.ServiceAddresses()
	if !known {
		return
	}
	have := t.cache.ServiceAddresses()
	if have != nil && want.Omitted > 0 && !t.warnedOfOmitted {
		t.warn(datastore.ServiceAddressKind, have.Meta, "TooManyAddresses", fmt.Sprintf(
			"%d addresses of Services exceed the limit of %d routes, so pods on macvlan and ipvlan networks do not reach them through their node; "+
				"remove externalIPs, or use adjacent addresses", want.Omitted, v1alpha1.MaxServicePrefixes))
	}
	t.warnedOfOmitted = have != nil && want.Omitted > 0
	if have != nil && have.ServiceAddresses.Equal(want) && c.invalid[datastore.ServiceAddressKind] == nil {
		return
	}
	if t.isDue(t.servicesWritten.Add(max(servicesInterval, time.Duration(len(c.nodes))*servicesIntervalPerNode))) &&
		t.try(ctx, "publish", string(datastore.ServiceAddressKind), func() error { return t.client.SetServiceAddresses(ctx, want) }) {
		t.servicesWritten = time.Now()
	}
}
