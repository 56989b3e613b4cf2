// Package pods does what is to be done once in a Kubernetes cluster for its pools and networks.
package pods

import (
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
)

// syncInterval is the longest time that a call of Lead takes.
const syncInterval = 10 * time.Second

// Task implements blocks.Kubernetes.
type Task struct {
	*kube.Client
	// Cache has the pools and networks of the datastore.
	Cache *datastore.Cache
}
