package podnetworks

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/validation"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
)

// refusal says why a pod may not have the interface that it asks for.
type refusal struct{ error }

func refusef(format string, args ...any) error { return refusal{fmt.Errorf(format, args...)} }

// Owner returns the workload that an interface of a pod belongs to: the IPAMClaim that the pod names, else the virtual machine whose
// guest uses the interface, else the pod. If it refuses the pod, it records events.
func (r *Resolver) Owner(ctx context.Context, i client.Interface) (o client.Owner, err error) {
	namespace, name, _ := strings.Cut(i.Pod.Name, "/")
	pod, err := r.Pod(ctx, namespace, name, i.Pod.UID)
	if err != nil {
		return o, err
	}
	if i.Name != "" {
		var selecting metav1.Object
		if o, selecting, err = r.machineOwner(ctx, pod, i); err == nil {
			o, err = r.claimOwner(ctx, selecting, i, o)
		}
	}
	if errors.As(err, new(refusal)) {
		r.Events.Add(api.Event{Kind: api.OwnerRefused, Network: i.Network, Container: i.Pod.Name, IfName: i.Name, Message: err.Error()})
		go r.Warn(context.WithoutCancel(ctx), kube.PodReference(namespace, name, pod.GetUID()), "OwnerRefused", err.Error())
	}
	if err != nil {
		return client.Owner{}, err
	}
	if c := metav1.GetControllerOf(pod); o.Name == "" && c != nil && c.APIVersion == "apps/v1" && c.Kind == "StatefulSet" {
		o.Kind = ipam.OwnerStatefulSet
	}
	return o, nil
}

// poll calls done until it returns true or an error. It returns late if the deadline of ctx comes first.
func poll(ctx context.Context, late error, done func() (bool, error)) error {
	for pause := retryInterval / 10; ; pause = min(2*pause, 2*retryInterval) {
		if ok, err := done(); ctx.Err() == nil && (ok || err != nil) {
			return err
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			if errors.Is(ctx.Err(), context.Canceled) { // the plugin has gone, or the agent ends
				return ctx.Err()
			}
			return late
		}
	}
}

// isName reports whether an object can have a name.
func isName(name string) bool { return len(validation.IsDNS1123Subdomain(name)) == 0 }

// CheckRequested returns an error if a pod requests an address outside of the ranges of its pool, and the pool does not give that
// to the namespace. It leaves it to the claim to refuse addresses that nobody can have.
func (r *Resolver) CheckRequested(ctx context.Context, q client.Claim) error {
	namespace := ipam.NamespaceOf(q.Owner)
	if namespace == "" || len(q.Addresses) == 0 {
		return nil
	}
	pools := r.State.Snapshot().Cluster.Pools
	i := slices.IndexFunc(pools, func(p datastore.Pool) bool { return p.Name == q.Pool })
	if i < 0 {
		return errors.New("the agent has not read pool " + q.Pool + "; see: kubectl get ipp")
	}
	loaded, err := pools[i].IPAM()
	if err != nil {
		return err
	}
	for _, a := range q.Addresses {
		_, inRange := loaded.Find(a)
		if _, _, usable := loaded.FindRequested(a); inRange || !usable {
			continue
		}
		o, err := r.namespace(ctx, namespace)
		if err != nil {
			return err
		}
		if may, _ := pools[i].MayRequest(a, o.GetLabels()); !may { // the cache has only valid pools
			return ipam.FieldErrorf("ips", "%s is outside of the ranges of pool %q; to let the namespace %q request it, add it to spec.requestable of the IPPool",
				a, q.Pool, namespace)
		}
	}
	return nil
}
