package podnetworks

import (
	"context"
	"fmt"
	"slices"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/kubevirt"
)

// machineOwner returns the virtual machine whose guest uses an interface; the zero value if the pod uses it itself. The pod's creator
// has chosen its name, labels and owner, so each is checked against the objects of KubeVirt. selecting is the pod whose selection
// of the network names the IPAMClaim: for the target of a migration the source, since the addresses must be the same.
func (r *Resolver) machineOwner(ctx context.Context, pod metav1.Object, i client.Interface) (_ client.Owner, selecting metav1.Object, _ error) {
	ref := kubevirt.InstanceOf(pod)
	if ref == nil {
		if ipam.IsLauncher(i.Pod.Name) && pod.GetLabels()[kubevirt.MigrationLabel] != "" {
			return client.Owner{}, nil, refusef("the pod has the label %s, but no VirtualMachineInstance controls it", kubevirt.MigrationLabel)
		}
		return client.Owner{}, pod, nil
	}
	namespace := pod.GetNamespace()
	vmi, err := kube.Get[kubevirt.Instance](ctx, r.Client, kubevirt.InstanceResource, namespace, ref.Name)
	switch {
	case apierrors.IsNotFound(err), err == nil && (vmi.UID != ref.UID || vmi.Status.HasEnded()):
		return client.Owner{}, nil, refusef("the pod says that it is a launcher of the virtual machine %s, but that instance does not run", ref.Name)
	case err != nil:
		return client.Owner{}, nil, err
	}
	card, found := vmi.InterfaceAt(i.Name)
	if !found || card.IsTranslated() {
		return client.Owner{}, pod, nil
	}
	if i.NoMachine == "" && card.MACAddress != "" && i.DerivesMAC { // guard would drop all that the guest sends
		i.NoMachine = `its macAddress has not reached the plugin; add "capabilities": {"mac": true} to the NetworkAttachmentDefinition, or remove macAddress`
	}
	if i.NoMachine != "" {
		return client.Owner{}, nil, refusef("network %q cannot serve the virtual machine %s: %s", i.Network, vmi.Name, i.NoMachine)
	}
	o := client.Owner{Name: kubevirt.MachineOwner(namespace, vmi.Name), Kind: ipam.OwnerVirtualMachine,
		Machine:     ipam.Machine{Name: namespace + "/" + vmi.Name, UID: string(vmi.UID), Migration: pod.GetAnnotations()[kubevirt.MigrationAnnotation]},
		IsFirstCard: card.Name == vmi.Spec.Domain.Devices.Interfaces[0].Name}
	if o.Machine.Standby = pod.GetLabels()[kubevirt.MigrationLabel] != "" && vmi.Status.Node() != r.Node; o.Machine.Standby {
		selecting, err = r.awaitSource(ctx, pod, vmi, i)
		return o, selecting, err
	}
	if err := r.checkLauncher(ctx, pod, vmi); err != nil {
		return o, nil, err
	}
	if o.Addresses, err = vmi.Addresses(card); err != nil {
		return o, nil, refusef("VirtualMachineInstance %s: %v", vmi.Name, err)
	}
	o.Path = "annotation " + kubevirt.AddressesAnnotation
	return o, pod, nil
}

// checkLauncher returns an error unless the guest starts or runs in a pod.
func (r *Resolver) checkLauncher(ctx context.Context, pod metav1.Object, vmi *kubevirt.Instance) error {
	node := vmi.Status.Node()
	if node != "" && node != r.Node {
		return refusef("the virtual machine %s runs on node %s, and the pod is not the target of a migration", vmi.Name, node)
	}
	launchers, err := r.launchers(ctx, vmi)
	if err != nil {
		return err
	}
	return checkFirst(pod, vmi, slices.DeleteFunc(launchers, func(l *unstructured.Unstructured) bool { return node != "" && nodeOf(l) != node }))
}

// awaitSource checks that a pod is the target of a migration. It returns the pod of the source, once the agent there has prepared its
// ports; see package migrations.
func (r *Resolver) awaitSource(ctx context.Context, pod metav1.Object, vmi *kubevirt.Instance, i client.Interface) (source metav1.Object, _ error) {
	name, uid := pod.GetAnnotations()[kubevirt.MigrationAnnotation], pod.GetLabels()[kubevirt.MigrationLabel]
	noMigration := refusef("the pod says that it is the target of the migration %q of the virtual machine %s, but that is not under way", name, vmi.Name)
	if !isName(name) {
		return nil, noMigration
	}
	m, err := kube.Get[kubevirt.Migration](ctx, r.Client, kubevirt.MigrationResource, vmi.Namespace, name)
	state, node := vmi.Status.MigrationState, vmi.Status.Node()
	switch {
	case apierrors.IsNotFound(err), err == nil && (string(m.UID) != uid || m.Spec.VMIName != vmi.Name || m.HasEnded()):
		return nil, noMigration
	case err != nil:
		return nil, err
	case node == "":
		return nil, refusef("the virtual machine %s runs on no node; addresses do not follow a migration from another cluster or namespace, so stop the machine there", vmi.Name)
	case state.MigrationUID == m.UID && state.TargetPod != "" && state.TargetPod != pod.GetName():
		return nil, refusef("the target of the migration %s is the pod %s", name, state.TargetPod)
	case i.NoMigration != "":
		return nil, refusef("the virtual machine %s cannot migrate in network %q: %s", vmi.Name, i.Network, i.NoMigration)
	}
	late := fmt.Errorf("the agent of node %s, on which the virtual machine %s runs, has not acknowledged the migration %s; see there: underlayctl status", node, vmi.Name, name)
	err = poll(ctx, late, func() (bool, error) {
		launchers, err := r.launchers(ctx, vmi)
		if err != nil {
			return false, err
		}
		var targets []*unstructured.Unstructured
		for _, l := range launchers {
			if l.GetLabels()[kubevirt.MigrationLabel] == uid {
				targets = append(targets, l)
			} else if nodeOf(l) == node && slices.Contains(kubevirt.SourceReadyOf(l).Migrations, m.UID) {
				source = l
			}
		}
		return source != nil, checkFirst(pod, vmi, targets)
	})
	return source, err
}

// launchers returns the launchers of an instance that have not ended.
func (r *Resolver) launchers(ctx context.Context, vmi *kubevirt.Instance) (live []*unstructured.Unstructured, _ error) {
	list, err := r.Dynamic.Resource(kube.PodResource).Namespace(vmi.Namespace).List(ctx, metav1.ListOptions{LabelSelector: kubevirt.InstanceLabel + "=" + string(vmi.UID)})
	if err != nil {
		return nil, err
	}
	for _, l := range list.Items {
		phase, _, _ := unstructured.NestedString(l.Object, "status", "phase")
		if ref := kubevirt.InstanceOf(&l); ref != nil && ref.UID == vmi.UID && l.GetDeletionTimestamp() == nil && phase != "Succeeded" && phase != "Failed" {
			live = append(live, &l)
		}
	}
	return live, nil
}

// checkFirst returns an error unless a pod is one of some launchers, and older than the others. KubeVirt creates one pod for a start or a
// migration, and its objects name that only after the ADD.
func checkFirst(pod metav1.Object, vmi *kubevirt.Instance, launchers []*unstructured.Unstructured) error {
	if !slices.ContainsFunc(launchers, func(l *unstructured.Unstructured) bool { return l.GetUID() == pod.GetUID() }) {
		return refusef("the pod is no launcher of the virtual machine %s: it is being deleted, or its label %s is not the UID of the instance", vmi.Name, kubevirt.InstanceLabel)
	}
	for _, l := range launchers {
		if l.GetUID() != pod.GetUID() && !l.GetCreationTimestamp().After(pod.GetCreationTimestamp().Time) {
			return refusef("the virtual machine %s has the pod %s already; delete the one that KubeVirt has not created", vmi.Name, l.GetName())
		}
	}
	return nil
}

func nodeOf(pod *unstructured.Unstructured) string {
	node, _, _ := unstructured.NestedString(pod.Object, "spec", "nodeName")
	return node
}
