// Package podnetworks answers the questions of plugins about a pod: to which secondary networks it asks to be attached by
// the annotation k8s.v1.cni.cncf.io/networks, which pool it has chosen, and who owns its interfaces. It is no task, and
// writes only events.
package podnetworks

import (
	"context"
	"fmt"
	"strings"
	"time"

	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/kubepolicy"
	"github.com/underlay-cni/underlay/pkg/netconf"
)

// retryInterval is the pause before a missing NetworkAttachmentDefinition is read again.
const retryInterval = 500 * time.Millisecond

// Resolver answers; see the package comment. It is safe for concurrent use.
type Resolver struct {
	*kube.Client
	Datastore datastore.Client
	State     *state.Store
	Events    *event.Log
	// PrimaryNetwork is the name in the datastore of the primary network of pods; "" if they have one of another project.
	PrimaryNetwork string
}

// WaitStatus returns when a pod, namespace/name, has the annotation that package netstatus writes.
func (r *Resolver) WaitStatus(ctx context.Context, pod, uid string) error {
	namespace, name, _ := strings.Cut(pod, "/")
	late := fmt.Errorf("the agent has not written the annotation %s of the pod; see: underlayctl status", nad.NetworkStatusAnnot)
	return poll(ctx, late, func() (bool, error) {
		o, err := r.Pod(ctx, namespace, name, uid)
		return err == nil && o.GetAnnotations()[nad.NetworkStatusAnnot] != "", err
	})
}

// PodNetworks returns the networks that a pod, namespace/name, asks for. uid distinguishes it from an earlier pod of the same name;
// "" takes any. It returns none if Multus serves the annotation.
func (r *Resolver) PodNetworks(ctx context.Context, pod, uid string) ([]client.PodNetwork, error) {
	if err := r.State.Wait(ctx, func(now *state.Snapshot) bool { return now.CNIConf != nil }); err != nil {
		return nil, err
	}
	if r.State.Snapshot().CNIConf.Multus {
		return nil, nil
	}
	namespace, name, _ := strings.Cut(pod, "/")
	meta, err := r.Pod(ctx, namespace, name, uid)
	if err != nil {
		return nil, err
	}
	if meta.GetAnnotations()[client.DefaultNetworkAnnotation] != "" {
		return nil, fmt.Errorf("annotation %s needs Multus; remove it, and name the network in %s", client.DefaultNetworkAnnotation, nad.NetworkAttachmentAnnot)
	}
	annotation := meta.GetAnnotations()[nad.NetworkAttachmentAnnot]
	selections, err := parseSelections(annotation, namespace)
	if err != nil {
		return nil, fmt.Errorf("annotation %s: %w", nad.NetworkAttachmentAnnot, err)
	}
	used := make(map[string]bool) // names of interfaces
	for _, s := range selections {
		if s.InterfaceRequest == client.PrimaryInterface { // other network policies apply to it
			return nil, fmt.Errorf("network %s/%s: interface %s is that of the pod's primary network; request another name", s.Namespace, s.Name, s.InterfaceRequest)
		}
		if used[s.InterfaceRequest] {
			return nil, fmt.Errorf("network %s/%s: interface %s is requested for another network, too; request another name", s.Namespace, s.Name, s.InterfaceRequest)
		}
		used[s.InterfaceRequest] = s.InterfaceRequest != ""
	}
	out, names := make([]client.PodNetwork, len(selections)), interfaceNames(selections)
	for i, s := range selections {
		config, err := r.config(ctx, s, namespace)
		if err != nil {
			return nil, err
		}
		if out[i], err = podNetwork(s, config); err != nil {
			return nil, err
		}
		if out[i].Config, err = r.resolvePools(ctx, meta, out[i].Config); err != nil {
			return nil, err
		}
		out[i].IfName = names[i]
	}
	return out, nil
}

// config returns the configuration in the NetworkAttachmentDefinition that a pod selects.
func (r *Resolver) config(ctx context.Context, s nad.NetworkSelectionElement, podNamespace string) (string, error) {
	namespace, name := s.Namespace, s.Name
	o, exists, _ := r.Definitions.GetStore().GetByKey(namespace + "/" + name)
	if !exists {
		ctx, cancel := context.WithTimeout(ctx, kube.RequestTimeout)
		defer cancel()
		found, err := r.Dynamic.Resource(kube.DefinitionResource).Namespace(namespace).Get(ctx, name, metav1.GetOptions{})
		for apierrors.IsNotFound(err) { // the network may have been created with the pod
			time.Sleep(retryInterval)
			again, againErr := r.Dynamic.Resource(kube.DefinitionResource).Namespace(namespace).Get(ctx, name, metav1.GetOptions{})
			if ctx.Err() != nil {
				break
			}
			found, err = again, againErr
		}
		if apierrors.IsNotFound(err) {
			return "", fmt.Errorf("there is no NetworkAttachmentDefinition %q in the namespace %q; see: kubectl get network-attachment-definitions -n %s", name, namespace, namespace)
		}
		if err != nil {
			return "", err
		}
		o = kubepolicy.DefinitionOf(found)
	}
	definition := o.(*kubepolicy.Definition)
	if err := definition.CheckUse(podNamespace); err != nil {
		return "", err
	}
	// During an upgrade, the definition may be from a newer controller, with keys that the plugins of this node refuse.
	for _, n := range r.State.Snapshot().Cluster.Networks {
		if definition.Generated && n.Name == definition.Name && (n.VNI() != 0 || !n.HasVNI()) {
			return string(netconf.Secondary(n)), nil
		}
	}
	return definition.Config.Value(), nil
}
