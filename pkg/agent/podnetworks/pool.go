package podnetworks

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// poolAnnotation of a pod, or of its namespace, names the IPPool from which the pod gets its address, instead of that of the Network.
const poolAnnotation = "underlay-cni.github.io/pool"

// ChoosePool returns the pool from which a pod, namespace/name, gets its address. own is the pool of the network.
func (r *Resolver) ChoosePool(ctx context.Context, pod, uid, own string) (client.Choice, error) {
	namespace, name, _ := strings.Cut(pod, "/")
	meta, err := r.Pod(ctx, namespace, name, uid)
	if err != nil {
		return client.Choice{}, err
	}
	return r.choosePool(ctx, meta, own)
}

func (r *Resolver) choosePool(ctx context.Context, pod metav1.Object, own string) (client.Choice, error) {
	c, namespace := client.Choice{Pool: own}, pod.GetNamespace()
	chosen, by := pod.GetAnnotations()[poolAnnotation], "pod "+namespace+"/"+pod.GetName()
	isDefault := chosen == ""
	if isDefault {
		o, err := r.namespace(ctx, namespace)
		if err != nil {
			return c, err
		}
		chosen, by = o.GetAnnotations()[poolAnnotation], "namespace "+namespace
	}
	if chosen == "" || chosen == own {
		return c, nil
	}
	objects := r.State.Snapshot().Cluster
	if !objects.Synced {
		return c, errors.New("the agent has not read the pools yet")
	}
	pools, networks := objects.Pools, objects.Networks
	network, err := checkChoice(chosen, own, pools, networks)
	if err == nil {
		i := slices.IndexFunc(pools, func(p datastore.Pool) bool { return p.Name == chosen })
		o, err := r.namespace(ctx, namespace)
		if err != nil {
			return c, err
		}
		if !datastore.Selects(pools[i].Spec.NamespaceSelector, o.GetLabels()) {
			return c, fmt.Errorf("annotation %s of %s: pool %q is not allowed in the namespace; select it by spec.namespaceSelector of the IPPool", poolAnnotation, by, chosen)
		}
		if err := checkRack(r.State.Snapshot().Ranges, chosen, own); err != nil {
			return c, fmt.Errorf("annotation %s of %s: %w", poolAnnotation, by, err)
		}
		return client.Choice{Pool: chosen, Network: network}, nil
	}
	if isDefault && errors.As(err, new(mismatchError)) { // the namespace also has pods without the network that the pool is for
		if !slices.ContainsFunc(networks, func(n datastore.Network) bool {
			_, err := checkChoice(chosen, n.Pool(), pools, networks)
			return err == nil
		}) {
			about := kube.Reference{APIVersion: kube.PodResource.Version, Kind: "Pod", Namespace: namespace, Name: pod.GetName(), UID: pod.GetUID()}
			go r.Warn(context.WithoutCancel(ctx), about, "PoolIgnored", fmt.Sprintf("annotation %s of %s fits no network: %v", poolAnnotation, by, err))
		}
		return c, nil
	}
	others, otherErr := r.poolsOf(ctx, pod, networks)
	for _, other := range others {
		if _, err := checkChoice(chosen, other, pools, networks); err == nil {
			return c, nil // the annotation is for that network
		}
	}
	return c, errors.Join(fmt.Errorf("annotation %s of %s: %w", poolAnnotation, by, err), otherErr)
}

// resolvePools replaces the key ipam.poolAnnotation of a configuration by the pool that the pod has chosen. Then the ADD of that network
// needs no agent, which may restart meanwhile. For a routed pool the key stays, and the plugin asks the agent: such a pool has a Network of
// its own.
func (r *Resolver) resolvePools(ctx context.Context, pod metav1.Object, config json.RawMessage) (json.RawMessage, error) {
	var list map[string]any
	if err := json.Unmarshal(config, &list); err != nil {
		return nil, err
	}
	plugins, _ := list["plugins"].([]any)
	for _, p := range plugins {
		plugin, _ := p.(map[string]any)
		ipam, _ := plugin["ipam"].(map[string]any)
		own, _ := ipam["pool"].(string)
		if own == "" || ipam["poolAnnotation"] != true {
			continue
		}
		choice, err := r.choosePool(ctx, pod, own)
		if err != nil {
			return nil, err
		}
		if choice.Network == "" {
			ipam["pool"] = choice.Pool
			delete(ipam, "poolAnnotation")
		}
	}
	return json.Marshal(list)
}

// namespace returns the metadata of a namespace, from the cache if that has it.
func (r *Resolver) namespace(ctx context.Context, name string) (metav1.Object, error) {
	if o, exists, _ := r.Namespaces.GetStore().GetByKey(name); exists {
		return o.(metav1.Object), nil
	}
	ctx, cancel := context.WithTimeout(ctx, kube.RequestTimeout)
	defer cancel()
	return r.Metadata.Resource(kube.NamespaceResource).Get(ctx, name, metav1.GetOptions{})
}

// poolsOf returns the pools of all networks of a pod.
func (r *Resolver) poolsOf(ctx context.Context, pod metav1.Object, networks []datastore.Network) (pools []string, err error) {
	for _, n := range networks {
		if n.Name == r.PrimaryNetwork {
			pools = append(pools, n.Pool())
		}
	}
	selections, err := parseSelections(pod.GetAnnotations()[nad.NetworkAttachmentAnnot], pod.GetNamespace())
	if err != nil {
		return pools, fmt.Errorf("annotation %s: %w", nad.NetworkAttachmentAnnot, err)
	}
	for _, s := range selections {
		config, err := r.config(ctx, s, pod.GetNamespace())
		if err != nil {
			return pools, err
		}
		text, err := confList(config, s.Name, nil)
		var list struct {
			Plugins []struct {
				IPAM struct {
					Pool string `json:"pool"`
				} `json:"ipam"`
			} `json:"plugins"`
		}
		if err == nil {
			err = json.Unmarshal(text, &list)
		}
		if err != nil {
			continue // ADD reports it for the network concerned
		}
		for _, p := range list.Plugins {
			if p.IPAM.Pool != "" {
				pools = append(pools, p.IPAM.Pool)
			}
		}
	}
	return pools, nil
}

// checkRack returns an error if the flat pool chosen would give a pod on this node an address that does not work where those
// of the pool own do: it has only the subnets of other racks, or another VLAN. ranges may be nil.
func checkRack(ranges *state.Ranges, chosen, own string) error {
	if ranges == nil {
		return nil
	}
	c, o := ranges.Pools[chosen], ranges.Pools[own]
	if c.Routed || c.RangeSets == nil {
		return nil // the ADD reports a pool without a range for this node
	}
	for _, s := range c.Subnets() {
		if !slices.Contains(o.Subnets(), s) {
			return fmt.Errorf("pool %q is on subnet %s, which pool %q of the network does not have on this node; give their ranges the same nodeSelector", chosen, s, own)
		}
	}
	if c.VLAN != o.VLAN {
		return fmt.Errorf("pool %q has vlan %d on this node, and pool %q of the network has %d; give their ranges the same", chosen, c.VLAN, own, o.VLAN)
	}
	return nil
}

// mismatchError says why a pool is for other networks.
type mismatchError string

func (e mismatchError) Error() string { return string(e) }

// checkChoice returns an error if pods may not use the pool chosen in networks with the pool own. A flat pool has to be on the same
// subnets. A routed pool needs a Network of the same type, whose name is returned: it has the routes.
func checkChoice(chosen, own string, pools []datastore.Pool, networks []datastore.Network) (network string, err error) {
	find := func(name string) (p datastore.Pool, err error) {
		i := slices.IndexFunc(pools, func(p datastore.Pool) bool { return p.Name == name })
		if i < 0 {
			return p, fmt.Errorf("there is no pool %q; cluster administrators see all with: kubectl get ipp", name)
		}
		return pools[i], nil
	}
	c, err := find(chosen)
	if err != nil {
		return "", err
	}
	o, err := find(own)
	if err != nil {
		return "", err
	}
	mismatch := func(format string, args ...any) (string, error) {
		return "", mismatchError(fmt.Sprintf(format, args...))
	}
	switch {
	case c.Spec.Tenant != o.Spec.Tenant:
		return mismatch("pool %q belongs to tenant %q, and pool %q of the network to tenant %q", chosen, c.Spec.Tenant, own, o.Spec.Tenant)
	case c.Spec.Mode != o.Spec.Mode:
		return mismatch("pool %q is %s, and pool %q of the network is %s", chosen, c.Spec.Mode, own, o.Spec.Mode)
	case !c.IsRouted():
		for _, s := range c.Subnets() {
			if !slices.Contains(o.Subnets(), s) {
				return mismatch("pool %q is on subnet %s, and pool %q of the network is not; create a Network for it", chosen, s, own)
			}
		}
	}
	if reason := datastore.CheckPools(pools)[chosen].Message; reason != "" {
		return "", fmt.Errorf("pool %q is not ready: %s", chosen, reason)
	}
	if !c.IsRouted() {
		return "", nil
	}
	var kind v1alpha1.NetworkType
	for _, n := range networks {
		if n.Pool() == own && n.IsRouted() {
			kind = n.Spec.Type
		}
	}
	disabled := datastore.CheckNetworks(networks, pools)
	for _, n := range networks {
		if n.Pool() == chosen && n.Spec.Type == kind && disabled[n.Name].Reason == "" {
			return n.Name, nil
		}
	}
	return "", fmt.Errorf("pool %q has no routes: create a Network of type %s for it", chosen, kind)
}
