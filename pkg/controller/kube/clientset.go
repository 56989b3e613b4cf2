package kube

import (
	"context"

	discoveryv1 "k8s.io/api/discovery/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
	discoveryclient "k8s.io/client-go/kubernetes/typed/discovery/v1"
)

// sliceClientset is as much of a clientset as the reconciler of EndpointSlices calls. The reconciler gives its requests no context, and
// a controller that no longer leads must send none.
type sliceClientset struct {
	kubernetes.Interface
	discoveryclient.DiscoveryV1Interface
	ctx    context.Context
	client *Client
}

func (c sliceClientset) DiscoveryV1() discoveryclient.DiscoveryV1Interface { return c }

func (c sliceClientset) EndpointSlices(namespace string) discoveryclient.EndpointSliceInterface {
	return sliceWriter{ctx: c.ctx, api: c.client.endpointSlices(namespace)}
}

// sliceWriter sends requests with its own context.
type sliceWriter struct {
	discoveryclient.EndpointSliceInterface
	ctx context.Context
	api resource[*discoveryv1.EndpointSlice, *discoveryv1.EndpointSliceList]
}

func (w sliceWriter) Create(_ context.Context, s *discoveryv1.EndpointSlice, o metav1.CreateOptions) (*discoveryv1.EndpointSlice, error) {
	ctx, cancel := context.WithTimeout(w.ctx, requestTimeout)
	defer cancel()
	return w.api.Create(ctx, s, o)
}

func (w sliceWriter) Update(_ context.Context, s *discoveryv1.EndpointSlice, o metav1.UpdateOptions) (*discoveryv1.EndpointSlice, error) {
	ctx, cancel := context.WithTimeout(w.ctx, requestTimeout)
	defer cancel()
	return w.api.Update(ctx, s, o)
}

// Delete succeeds if the garbage collector was faster.
func (w sliceWriter) Delete(_ context.Context, name string, o metav1.DeleteOptions) error {
	ctx, cancel := context.WithTimeout(w.ctx, requestTimeout)
	defer cancel()
	if err := w.api.Delete(ctx, name, o); !apierrors.IsNotFound(err) {
		return err
	}
	return nil
}
