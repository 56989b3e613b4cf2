package kubevirt

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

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

// SourceReadyAnnotation is ours. The agent writes it on the source of a migration when the machine's ports there yield to the
// target. It has a SourceReady in JSON.
const SourceReadyAnnotation = "underlay-cni.github.io/migration-source-ready"

// SourceReady is what the agent of a migration's source tells that of the target.
type SourceReady struct {
	Migrations []types.UID `json:"migrations"`
}

// SourceReadyOf returns the SourceReadyAnnotation of a pod; the zero value if it has no valid one.
func SourceReadyOf(pod metav1.Object) (s SourceReady) {
	if json.Unmarshal([]byte(pod.GetAnnotations()[SourceReadyAnnotation]), &s) != nil {
		return SourceReady{}
	}
	return s
}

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
