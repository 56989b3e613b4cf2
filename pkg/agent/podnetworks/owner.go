package podnetworks

import (
	"context"
	"errors"
	"slices"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// OwnerKind returns the kind of owner that a pod, namespace/name, stands for; "" if it reserves nothing.
func (r *Resolver) OwnerKind(ctx context.Context, pod, uid string) (ipam.OwnerKind, error) {
	namespace, name, _ := strings.Cut(pod, "/")
	meta, err := r.Pod(ctx, namespace, name, uid)
	if err != nil {
		return "", err
	}
	if c := metav1.GetControllerOf(meta); c != nil && c.APIVersion == "apps/v1" && c.Kind == "StatefulSet" {
		return ipam.OwnerStatefulSet, nil
	}
	return "", nil
}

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
