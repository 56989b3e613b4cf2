package kubevirt

import (
	"crypto/sha256"
	"encoding/hex"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam"
)

// What KubeVirt writes on launcher pods. Whoever may create pods can write the same.
const (
	// InstanceLabel has the UID of the Instance.
	InstanceLabel = "kubevirt.io/created-by"
	// MigrationLabel and MigrationAnnotation have the UID and the name of the Migration for which the pod was created. They stay
	// when that is over.
	MigrationLabel      = "kubevirt.io/migrationJobUID"
	MigrationAnnotation = "kubevirt.io/migrationJobName"
	// TargetReadyAnnotation is on the target of a migration once the guest runs there. It is a copy of
	// MigrationState.TargetNodeDomainReadyTimestamp.
	TargetReadyAnnotation = "kubevirt.io/migration-target-ready-timestamp"
)

// InstanceOf returns the reference to the Instance whose launcher a pod says it is; nil for other pods.
func InstanceOf(pod metav1.Object) *metav1.OwnerReference {
	if !ipam.IsLauncher(pod.GetNamespace() + "/" + pod.GetName()) {
		return nil
	}
	if c := metav1.GetControllerOfNoCopy(pod); c != nil && isKind(*c, InstanceKind) {
		return c
	}
	return nil
}

func isKind(r metav1.OwnerReference, kind string) bool {
	return r.Kind == kind && strings.HasPrefix(r.APIVersion, Group+"/")
}

// PodInterface returns the name of the launcher's interface for a secondary network, by the name of that in the Instance.
func PodInterface(network string) string {
	sum := sha256.Sum256([]byte(network))
	return "pod" + hex.EncodeToString(sum[:])[:11]
}
