package kubevirt

import metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

// InstanceNameLabel of a Migration has Spec.VMIName. KubeVirt sets it when the object is created.
const InstanceNameLabel = "kubevirt.io/vmi-name"

// Migration is a VirtualMachineInstanceMigration. To abort one, users delete it; a finalizer keeps it until it has failed.
type Migration struct {
	metav1.ObjectMeta `json:"metadata"`
	Spec              struct {
		VMIName string `json:"vmiName"`
	} `json:"spec"`
	Status struct {
		Phase string `json:"phase"`
	} `json:"status"`
}

// HasEnded reports whether the migration has succeeded or failed. In any other phase it may have a target pod.
func (m *Migration) HasEnded() bool {
	return m.Status.Phase == "Succeeded" || m.Status.Phase == "Failed"
}
