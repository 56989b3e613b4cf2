package podnetworks

import (
	"context"
	"fmt"
	"net/netip"
	"slices"

	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/kubevirt"
)

// claimOwner returns the IPAMClaim that a pod names for an interface; else o, which is the pod's machine or the zero value. A machine
// that has a reservation of its own keeps it.
func (r *Resolver) claimOwner(ctx context.Context, pod metav1.Object, i client.Interface, o client.Owner) (client.Owner, error) {
	namespace := pod.GetNamespace()
	name, err := claimReference(pod, i.Name)
	switch {
	case err != nil || name == "":
		return o, err
	case !isName(name):
		return o, refusef("ipam-claim-reference: %q is not the name of an IPAMClaim; a pod can use only those of its own namespace", name)
	case !i.AllowsClaims && !o.Machine.Standby: // the machine runs with the claim
		return o, refusef("ipam-claim-reference: network %q does not allow IPAMClaims; set allowPersistentIPs in it", i.Network)
	case !i.HasClusterPool && o.Machine.IsZero():
		return o, refusef("ipam-claim-reference: network %q has no IPPool that could reserve addresses for the claim; remove the key", i.Network)
	}
	var claim *kubevirt.Claim
	missing := refusef("ipam-claim-reference: there is no IPAMClaim %q in the namespace %q; see: kubectl get ipamclaims -n %[2]s", name, namespace)
	err = poll(ctx, missing, func() (_ bool, err error) { // ipam-extensions creates it at the same time as KubeVirt the pod
		if claim, err = kube.Get[kubevirt.Claim](ctx, r.Client, kubevirt.ClaimResource, namespace, name); apierrors.IsNotFound(err) {
			return false, nil
		}
		return true, err
	})
	switch {
	case err != nil:
		return o, err
	case claim.Machine() != "" && namespace+"/"+claim.Machine() != o.Machine.Name:
		return o, refusef("IPAMClaim %s belongs to the virtual machine %s, whose guest does not use this interface", name, claim.Machine())
	case claim.Spec.Network != i.Network:
		return o, refusef("IPAMClaim %s is for network %q, not %q", name, claim.Spec.Network, i.Network)
	case claim.Spec.Interface != "" && claim.Spec.Interface != i.Name:
		return o, refusef("IPAMClaim %s is for interface %s, not %s; request that name in the pod's annotation %s", name, claim.Spec.Interface, i.Name, nad.NetworkAttachmentAnnot)
	}
	// Once the network allows claims, ipam-extensions creates one for each machine, also for those that have addresses.
	if !o.Machine.IsZero() && i.HasClusterPool && len(claim.Status.IPs) == 0 {
		blocks, err := r.Datastore.Blocks(ctx, datastore.Selector{Owner: o.Name})
		if err != nil || slices.ContainsFunc(blocks, func(b datastore.Block) bool { return b.Reservation.Interface == i.Name }) {
			return o, err
		}
	}
	o.Name, o.Kind = kubevirt.ClaimOwner(namespace, name), ipam.OwnerIPAMClaim
	if len(o.Addresses) > 0 || o.Machine.Standby || !i.HasClusterPool {
		return o, nil
	}
	// A claim that was restored from a backup has addresses, but no reservation yet.
	o.Path = fmt.Sprintf("IPAMClaim %s: status.ips", name)
	for _, text := range claim.Status.IPs {
		p, err := netip.ParsePrefix(text)
		if err != nil {
			return o, refusef("%s: %v", o.Path, err)
		}
		o.Addresses = append(o.Addresses, p.Addr())
	}
	return o, nil
}

// claimReference returns ipam-claim-reference of the selection that gave a pod an interface. Multus does not pass it to plugins.
func claimReference(pod metav1.Object, ifName string) (string, error) {
	annotation := nad.NetworkAttachmentAnnot
	if ifName == client.PrimaryInterface {
		annotation = client.DefaultNetworkAnnotation
	}
	selections, err := parseSelections(pod.GetAnnotations()[annotation], pod.GetNamespace())
	if err != nil {
		return "", fmt.Errorf("annotation %s: %w", annotation, err)
	}
	at := slices.Index(interfaceNames(selections), ifName)
	if ifName == client.PrimaryInterface {
		at = len(selections) - 1
	}
	if at < 0 {
		return "", nil
	}
	return selections[at].IPAMClaimReference, nil
}
