package kube

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/tools/cache"

	"github.com/underlay-cni/underlay/pkg/informer"
	"github.com/underlay-cni/underlay/pkg/kubevirt"
)

// ownersPerPage is small, since a VirtualMachineInstance takes 100 KB until it is slim.
const ownersPerPage = 100

// customOwner takes the place of a VirtualMachine, a VirtualMachineInstance or an IPAMClaim in a cache.
type customOwner struct {
	metav1.PartialObjectMetadata
	// interfaces are those that the launcher of a machine has for its networks. anyInterface: they do not matter.
	interfaces   []string
	anyInterface bool
	// network and status are those of a claim.
	network string
	status  kubevirt.ClaimStatus
}

// has reports whether the owner, which may be nil, still has an interface of a pod. Only the names of kubevirt.PodInterface say to
// which network they belong.
func (o *customOwner) has(name string) bool {
	return o != nil && (o.anyInterface || !strings.HasPrefix(name, "pod") || slices.Contains(o.interfaces, name))
}

// slimMachine returns a function that reads a machine whose networks are at a path.
func slimMachine(path ...string) func(*unstructured.Unstructured) *customOwner {
	return func(u *unstructured.Unstructured) *customOwner {
		field, _, _ := unstructured.NestedFieldNoCopy(u.Object, path...)
		networks, _ := field.([]any)
		o := new(customOwner)
		for _, n := range networks {
			fields, _ := n.(map[string]any)
			name, _ := fields["name"].(string)
			o.interfaces = append(o.interfaces, kubevirt.PodInterface(name))
		}
		return o
	}
}

func slimClaim(u *unstructured.Unstructured) *customOwner {
	claim, err := kubevirt.Decode[kubevirt.Claim](u)
	if err != nil { // it exists, and is of no network
		return &customOwner{anyInterface: true}
	}
	return &customOwner{anyInterface: true, network: claim.Spec.Network, status: claim.Status}
}

// customOwners are the objects of a resource that a cluster may lack, get or lose. They are watched from the first question about
// one: a cluster may have 10,000s of machines on other networks.
type customOwners struct {
	*informer.Optional
	client   dynamic.Interface
	resource schema.GroupVersionResource
	read     func(*unstructured.Unstructured) *customOwner
	changed  func()
	// need closes needed.
	need   func()
	needed chan struct{}

	// After an error, owns sends no request until retryAt. Only the sync of the controller calls it.
	pause   time.Duration
	retryAt time.Time
}

// newCustomOwners calls changed when an owner may have ceased to exist. read returns an owner without its metadata.
func newCustomOwners(client dynamic.Interface, r schema.GroupVersionResource, changed func(), read func(*unstructured.Unstructured) *customOwner,
) *customOwners {
	c := &customOwners{client: client, resource: r, read: read, changed: changed, needed: make(chan struct{})}
	c.need = sync.OnceFunc(func() { close(c.needed) })
	c.Optional = informer.Custom(client, r, informer.Of(client, c, &unstructured.Unstructured{}, "", func(o any) (any, error) {
		if u, ok := o.(*unstructured.Unstructured); ok {
			return c.slim(u), nil
		}
		return o, nil
	}))
	informer.Follow(c, func(old, updated *customOwner) {
		if old != nil && (updated == nil || !slices.Equal(old.interfaces, updated.interfaces)) {
			changed()
		}
	})
	return c
}

func (c *customOwners) slim(u *unstructured.Unstructured) *customOwner {
	o := c.read(u)
	o.Namespace, o.Name, o.ResourceVersion, o.Generation = u.GetNamespace(), u.GetName(), u.GetResourceVersion(), u.GetGeneration()
	return o
}

// List implements informer.Resource, for the same reason as podPages.
func (c *customOwners) List(ctx context.Context, _ metav1.ListOptions) (*metav1.List, error) {
	all := new(metav1.List)
	for o := (metav1.ListOptions{Limit: ownersPerPage}); ; {
		page, err := c.client.Resource(c.resource).List(ctx, o)
		if err != nil {
			return nil, err
		}
		for i := range page.Items {
			all.Items = append(all.Items, runtime.RawExtension{Object: c.slim(&page.Items[i])})
		}
		if all.ResourceVersion, o.Continue = page.GetResourceVersion(), page.GetContinue(); o.Continue == "" {
			return all, nil
		}
	}
}

// Watch implements informer.Resource.
func (c *customOwners) Watch(ctx context.Context, o metav1.ListOptions) (watch.Interface, error) {
	return c.client.Resource(c.resource).Watch(ctx, o)
}

// run follows the objects from the first call of cached until ctx ends.
func (c *customOwners) run(ctx context.Context) {
	select {
	case <-ctx.Done():
		return
	case <-c.needed:
	}
	go func() {
		if cache.WaitForCacheSync(ctx.Done(), c.IsKnown) {
			c.changed()
		}
	}()
	c.RunWithContext(ctx)
}

// cached returns nil if the cache lacks the object.
func (c *customOwners) cached(key cache.ObjectName) *customOwner {
	c.need()
	o, _, _ := c.GetStore().GetByKey(key.String()) // a store in memory has no errors
	owner, _ := o.(*customOwner)
	return owner
}

// seemsToOwn reports whether the cache has an owner with an interface, or has not read all objects.
func (c *customOwners) seemsToOwn(key cache.ObjectName, name string) bool {
	return c.cached(key).has(name) || !c.IsKnown()
}

// owns is seemsToOwn from the API server. It is true unless that says no. A missing resource says nothing: its definition and its
// objects may be about to be restored.
func (c *customOwners) owns(ctx context.Context, key cache.ObjectName, name string) (bool, error) {
	if time.Now().Before(c.retryAt) {
		return true, nil
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	u, err := c.client.Resource(c.resource).Namespace(key.Namespace).Get(ctx, key.Name, metav1.GetOptions{})
	if err == nil || isGone(err, key.Name) {
		c.pause = 0
		return err == nil && c.slim(u).has(name), nil
	}
	c.pause = min(max(time.Second, 2*c.pause), time.Minute)
	c.retryAt = time.Now().Add(c.pause)
	time.AfterFunc(c.pause, c.changed)
	return true, fmt.Errorf("%s: %w", c.resource.GroupResource(), err)
}

// isGone reports whether the API server has the resource, and says that an object is not found. client-go also names the object in the
// error that it makes up for a page without a Status.
func isGone(err error, name string) bool {
	var status *apierrors.StatusError
	return errors.As(err, &status) && apierrors.IsNotFound(err) && !apierrors.IsUnexpectedServerError(err) &&
		status.ErrStatus.Details != nil && status.ErrStatus.Details.Name == name
}
