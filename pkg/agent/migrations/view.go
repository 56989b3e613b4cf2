package migrations

import (
	"slices"

	"k8s.io/apimachinery/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/kubevirt"
)

// view is what KubeVirt says about the machine of a name.
type view struct {
	// instance is nil if there is none.
	instance *kubevirt.Instance
	// migrations are those that have not ended.
	migrations []*kubevirt.Migration
}

// role is what a view means for the ports of one pod.
type role struct {
	// runsHere: the guest runs in the pod, or starts there.
	runsHere bool
	// settled: the ports are to be active exactly if runsHere. Else the programs may know better, or the guest has stopped.
	settled bool
	// migrates: the pod is the source or the target of a migration whose guest has not arrived.
	migrates bool
	// leavesBy are the migrations of which the pod is the source, sorted. KubeVirt soon fails all but one.
	leavesBy []types.UID
}

// roleOf returns the role of a pod on a node, by the machine in its records.
func (v view) roleOf(m ipam.Machine, node string) role {
	if v.instance == nil || string(v.instance.UID) != m.UID || v.instance.Status.HasEnded() {
		return role{}
	}
	status := v.instance.Status
	r := role{runsHere: status.Node() == node || status.Node() == "" && !m.Standby}
	for _, migration := range v.migrations {
		switch {
		case migration.UID == status.MigrationState.MigrationUID && status.MigrationState.HasArrived():
		case r.runsHere:
			r.migrates, r.leavesBy = true, append(r.leavesBy, migration.UID)
		case m.Standby && m.Migration == migration.Name:
			r.migrates = true
		}
	}
	slices.Sort(r.leavesBy)
	r.settled = !r.migrates
	return r
}
