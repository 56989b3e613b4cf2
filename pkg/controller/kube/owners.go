package kube

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"

	appsv1 "k8s.io/api/apps/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/client-go/tools/cache"
	"k8s.io/utils/ptr"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/kubevirt"
)

// owners knows which owners of reservations exist. A cache may lack a new one, so only the API server can say no.
type owners struct {
	api                             func(namespace string) resource[*appsv1.StatefulSet, *appsv1.StatefulSetList]
	statefulSets                    cache.TypedSharedIndexInformer[*appsv1.StatefulSet]
	machines, instances, ipamClaims *customOwners
	changed                         func()
	warn                            func(datastore.Block, string)
}

// newOwners calls changed when an owner may have ceased to exist, and warn about a reservation that lasts because nobody can tell.
func newOwners(client *Client, changed func(), warn func(b datastore.Block, message string)) *owners {
	o := &owners{api: client.statefulSets, statefulSets: newInformer(client.statefulSets(metav1.NamespaceAll), &appsv1.StatefulSet{}),
		machines:   newCustomOwners(client.dynamic, kubevirt.MachineResource, changed, slimMachine("spec", "template", "spec", "networks")),
		instances:  newCustomOwners(client.dynamic, kubevirt.InstanceResource, changed, slimMachine("spec", "networks")),
		ipamClaims: newCustomOwners(client.dynamic, kubevirt.ClaimResource, changed, slimClaim), changed: changed, warn: warn}
	must(o.statefulSets.SetTransform(trimStatefulSet))
	_, err := o.statefulSets.AddTypedEventHandler(cache.TypedResourceEventHandlerFuncs[*appsv1.StatefulSet]{
		UpdateFunc: func(old, s *appsv1.StatefulSet) {
			if ordinalsOf(old) != ordinalsOf(s) {
				changed()
			}
		},
		DeleteFunc: func(cache.DeletedObject[*appsv1.StatefulSet]) { changed() },
	})
	must(err)
	return o
}

// run follows the owners until ctx ends.
func (o *owners) run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	for _, c := range []*customOwners{o.machines, o.instances, o.ipamClaims} {
		running.Go(func() { c.run(ctx) })
	}
	running.Go(func() { o.statefulSets.RunWithContext(ctx) })
	if cache.WaitForCacheSync(ctx.Done(), o.statefulSets.HasSynced) {
		o.changed()
	}
}

// OwnerExists implements controller.Kubernetes.
func (o *owners) OwnerExists(ctx context.Context, b datastore.Block) (bool, error) {
	var resources []*customOwners
	switch b.Reservation.Kind {
	case ipam.OwnerStatefulSet:
		return o.ordinalExists(ctx, b.Owner)
	case ipam.OwnerVirtualMachine:
		resources = []*customOwners{o.machines, o.instances}
	case ipam.OwnerIPAMClaim:
		resources = []*customOwners{o.ipamClaims}
	default: // that of a newer agent
		return true, nil
	}
	kind, namespace, name := kubevirt.ParseOwner(b.Owner)
	if kind != b.Reservation.Kind { // a node has made it up
		return false, nil
	}
	key := cache.NewObjectName(namespace, name)
	if slices.ContainsFunc(resources, func(r *customOwners) bool { return r.seemsToOwn(key, b.Reservation.Interface) }) {
		return true, nil
	}
	for _, r := range resources {
		owns, err := r.owns(ctx, key, b.Reservation.Interface)
		// It is not returned: that would delay the end of the reservations of all other kinds.
		if err != nil && ctx.Err() == nil {
			o.warn(b, fmt.Sprintf("%s stays reserved for %s, which may be gone: %v; to free it: underlayctl address release %[1]s", b.CIDR.Addr(), b.Owner, err))
		}
		if owns {
			return true, nil
		}
	}
	return false, nil
}

// ordinalExists reports whether a StatefulSet has the ordinal of a pod, namespace/name.
func (o *owners) ordinalExists(ctx context.Context, pod string) (bool, error) {
	namespace, name, ordinal, ok := splitOrdinal(pod)
	// A node can write any owner into a block, and the client refuses some names with an error.
	if !ok || len(validation.IsDNS1123Label(namespace))+len(validation.IsDNS1123Subdomain(name)) > 0 {
		return false, nil
	}
	if exists, known := o.SeemsOrdinal(pod); exists || !known {
		return true, nil
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	s, err := o.api(namespace).Get(ctx, name, metav1.GetOptions{})
	if apierrors.IsNotFound(err) {
		return false, nil
	}
	return err != nil || ordinalsOf(s).has(ordinal), err
}

// SeemsOrdinal implements controller.Kubernetes.
func (o *owners) SeemsOrdinal(pod string) (exists, known bool) {
	known = o.statefulSets.HasSynced()
	namespace, name, ordinal, ok := splitOrdinal(pod)
	cached, found, _ := o.statefulSets.GetStore().GetByKey(namespace + "/" + name) // a store in memory has no errors
	return ok && found && ordinalsOf(cached.(*appsv1.StatefulSet)).has(ordinal), known
}

// splitOrdinal returns the StatefulSet and the ordinal that a pod, namespace/name, would have by its name.
func splitOrdinal(pod string) (namespace, name string, ordinal int, ok bool) {
	dash := strings.LastIndexByte(pod, '-')
	ordinal, err := strconv.Atoi(pod[dash+1:])
	namespace, name, _ = strings.Cut(pod[:max(dash, 0)], "/")
	return namespace, name, ordinal, err == nil && name != ""
}

// ordinals are those of a StatefulSet.
type ordinals struct{ start, count int }

func ordinalsOf(s *appsv1.StatefulSet) ordinals {
	return ordinals{int(ptr.Deref(s.Spec.Ordinals, appsv1.StatefulSetOrdinals{}).Start), int(ptr.Deref(s.Spec.Replicas, 1))}
}

func (o ordinals) has(n int) bool { return o.start <= n && n < o.start+o.count }

// trimStatefulSet keeps what ordinalsOf reads.
func trimStatefulSet(o any) (any, error) {
	s, ok := o.(*appsv1.StatefulSet)
	if !ok {
		return o, nil
	}
	return &appsv1.StatefulSet{
		ObjectMeta: metav1.ObjectMeta{Namespace: s.Namespace, Name: s.Name, UID: s.UID, ResourceVersion: s.ResourceVersion},
		Spec:       appsv1.StatefulSetSpec{Replicas: s.Spec.Replicas, Ordinals: s.Spec.Ordinals},
	}, nil
}
