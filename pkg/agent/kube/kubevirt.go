package kube

import (
	"context"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"

	"github.com/underlay-cni/underlay/pkg/kubevirt"
)

// Get reads an object of package kubevirt from the API server. A resource that the cluster lacks has no objects.
func Get[T kubevirt.Instance | kubevirt.Migration | kubevirt.Claim](ctx context.Context, c *Client, r schema.GroupVersionResource, namespace, name string) (*T, error) {
	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	u, err := c.Dynamic.Resource(r).Namespace(namespace).Get(ctx, name, metav1.GetOptions{})
	if err != nil {
		return nil, err
	}
	return kubevirt.Decode[T](u)
}
