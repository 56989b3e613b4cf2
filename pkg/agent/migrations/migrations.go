// Package migrations is the agent's task that follows the live migrations of the virtual machines on this node.
//
// The programs of package guard switch from the source to the target by themselves, at the machine's RARP. The task prepares that, and
// corrects the ports afterwards by what KubeVirt says:
//
//	KubeVirt                   source                                      target
//	has a migration            lets its ports yield, then annotates its    the ADD waits for that annotation, and
//	                           pod with kubevirt.SourceReadyAnnotation     creates a passive port
//	says that the guest moved  makes its ports passive                     activates its ports, takes the addresses over
//	has no migration any more  activates its ports if the guest stayed     makes its ports passive if the guest stayed away
//
// Each step follows from the ledger, the ports and the objects of KubeVirt as they are now, so the agent may be away for any of them.
package migrations

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/kubevirt"
)

const (
	// patience is how long the objects of a machine may be unread, or disagree with its ports, before that is a problem.
	patience = time.Minute
	// longMigration is the age at which a migration is listed in the status.
	longMigration = 15 * time.Minute
)

// Task follows migrations; see the package comment.
type Task struct {
	*kube.Client
	Ledger *ledger.Ledger
	Events *event.Log
	State  *state.Store
	// Open returns the ports of this host; see OpenGuard.
	Open func(ctx context.Context, runDir string) (Ports, error)

	watch     func(namespace, name string) *watch
	launchers map[launcherKey]*launcher
}

// launcherKey is a pod, namespace/name, and the UID of the instance that it is a launcher of.
type launcherKey struct{ pod, instance string }

// launcher is a pod of a machine on this node.
type launcher struct {
	*watch
	launcherKey
	records []ipam.AttachmentRecord
	// acknowledged is the annotation that this agent has written.
	acknowledged string
	// switched is since when the ports have switched over without KubeVirt saying so; zero if they have not.
	switched time.Time
	// resting are the records whose ports were last found active, and told not to yield; nil if they were not.
	resting []ipam.AttachmentRecord
}

// rests reports whether the ports of a pod need no look: they do not change by themselves while they do not yield. Else each event
// would cost requests to the kernel for all machines of the node, while plugins wait.
func (l *launcher) rests(r role) bool {
	return r.runsHere && r.settled && slices.EqualFunc(l.resting, l.records, ipam.AttachmentRecord.SameVersion)
}

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	return state.Schedule{Name: "migrations", Failure: "cannot follow the migrations of all virtual machines", On: state.Attachments}
}

// Start implements state.Starter.
func (t *Task) Start(ctx context.Context, wake func()) error {
	t.launchers = make(map[launcherKey]*launcher)
	t.watch = func(namespace, name string) *watch { return startWatch(ctx, t.Client, namespace, name, wake) }
	return nil
}

// Sync implements state.Task.
func (t *Task) Sync(ctx context.Context, now *state.Snapshot) (status state.Status, _ error) {
	views := make(map[*launcher]view)
	all := t.update(now.Ledger.Attachments)
	for _, l := range all {
		v, known := l.cached()
		if known && (now.Changed.Has(state.Resync) || !l.rests(v.roleOf(l.records[0].Machine, t.Node))) {
			views[l], l.resting = v, nil
		}
	}
	// The two caches may disagree, and a wrong change cuts the guest off. So the API server confirms each change.
	outcomes, err := t.setPorts(ctx, views, false)
	errs, confirmed := []error{err}, make(map[*launcher]view)
	for l, o := range outcomes {
		if !o.needsChange {
			continue
		}
		if v, err := l.read(ctx); err != nil {
			errs = append(errs, fmt.Errorf("pod %s: %w", l.pod, err))
		} else {
			confirmed[l], views[l] = v, v
		}
	}
	changed, err := t.setPorts(ctx, confirmed, true)
	errs = append(errs, err)
	maps.Copy(outcomes, changed)
	for _, l := range all {
		if o, ok := outcomes[l]; ok && !o.needsChange {
			if err := errors.Join(t.takeOver(ctx, l, o), t.acknowledge(ctx, l, o)); err != nil {
				errs = append(errs, fmt.Errorf("pod %s: %w", l.pod, err))
			} else if o.complete && o.runsHere && o.settled {
				l.resting = l.records
			}
		}
		t.report(ctx, &status, l, views[l], outcomes[l])
	}
	return status, errors.Join(errs...)
}

// update watches the machines of some records and no others. It returns their pods in the order of the records.
func (t *Task) update(records []ipam.AttachmentRecord) (all []*launcher) {
	for _, l := range t.launchers {
		l.records = nil
	}
	for _, r := range records {
		if r.Machine.IsZero() {
			continue
		}
		key := launcherKey{r.Owner, r.Machine.UID}
		l := t.launchers[key]
		if l == nil {
			namespace, name, _ := strings.Cut(r.Machine.Name, "/")
			l = &launcher{watch: t.watch(namespace, name), launcherKey: key}
			t.launchers[key] = l
		}
		if l.records = append(l.records, r); len(l.records) == 1 {
			all = append(all, l)
		}
	}
	for key, l := range t.launchers {
		if l.records == nil {
			l.stop()
			delete(t.launchers, key)
		}
	}
	return all
}

// outcome is what setPorts has found for a pod.
type outcome struct {
	role
	// needsChange: a port or a record has to change, and the view was not confirmed.
	needsChange bool
	// complete: all ports exist, and are as the role says.
	complete bool
	// switched: the programs have switched a port over, which KubeVirt does not say yet.
	switched bool
}

// setPorts sets the ports of some pods. It connects or disconnects a guest only if the views are confirmed. Plugins wait meanwhile, so it
// makes no request.
func (t *Task) setPorts(ctx context.Context, views map[*launcher]view, confirmed bool) (map[*launcher]outcome, error) {
	outcomes := make(map[*launcher]outcome)
	if len(views) == 0 {
		return outcomes, nil
	}
	ports, err := t.Open(ctx, t.Ledger.RunDir())
	if err != nil {
		return outcomes, err
	}
	defer ports.Close()
	var errs []error
	for l, v := range views {
		o := outcome{role: v.roleOf(l.records[0].Machine, t.Node), complete: true}
		for _, r := range l.records {
			if err := t.setPort(ports, r, &o, confirmed); err != nil {
				if o.complete = false; !errors.Is(err, ErrNoPort) { // else its ADD or DEL is under way
					errs = append(errs, fmt.Errorf("pod %s: %w", l.pod, err))
				}
			}
		}
		outcomes[l] = o
	}
	return outcomes, errors.Join(errs...)
}

func (t *Task) setPort(ports Ports, r ipam.AttachmentRecord, o *outcome, confirmed bool) error {
	if o.runsHere && r.Machine.Standby && !confirmed {
		o.needsChange = true
	}
	active, err := ports.IsActive(r.Attachment)
	switch {
	case err != nil:
		return err
	case active == o.runsHere:
	case !o.settled:
		o.switched = o.switched || o.migrates
	case !confirmed:
		o.needsChange = true
		return nil
	default:
		if err := ports.SetActive(r.Attachment, o.runsHere); err != nil {
			return err
		}
		verb := map[bool]string{true: "connected", false: "disconnected"}[o.runsHere]
		t.record(r, fmt.Sprintf("the agent has %s the virtual machine %s as KubeVirt says, since no RARP has done so", verb, r.Machine.Name))
	}
	return ports.SetMigrating(r.Attachment, len(o.leavesBy) > 0)
}

// takeOver records that the guest has arrived. The task blocks then makes this node the holder of its addresses.
func (t *Task) takeOver(ctx context.Context, l *launcher, o outcome) error {
	for _, r := range l.records {
		if !o.runsHere || !r.Machine.Standby {
			continue
		}
		if err := t.Ledger.TakeOver(ctx, r.Attachment); err != nil {
			return err
		}
		t.record(r, "the virtual machine "+r.Machine.Name+" has migrated to this node")
		if _, err := t.State.ReadLedger(ctx); err != nil { // for the other tasks, and for the next Sync
			return err
		}
	}
	return nil
}

// acknowledge lets the ADD of a target go on, now that the ports of the source yield.
func (t *Task) acknowledge(ctx context.Context, l *launcher, o outcome) error {
	if len(o.leavesBy) == 0 || !o.complete {
		return nil
	}
	text, err := json.Marshal(kubevirt.SourceReady{Migrations: o.leavesBy})
	if err != nil || string(text) == l.acknowledged {
		return err
	}
	namespace, name, _ := strings.Cut(l.pod, "/")
	if err := t.Annotate(ctx, namespace, name, types.UID(l.records[0].PodUID), kubevirt.SourceReadyAnnotation, string(text)); err != nil {
		return err
	}
	l.acknowledged = string(text)
	return nil
}

// report adds the problems of a pod to the status.
func (t *Task) report(ctx context.Context, status *state.Status, l *launcher, v view, o outcome) {
	r := l.records[0]
	namespace, pod, _ := strings.Cut(l.pod, "/")
	see := fmt.Sprintf("see: kubectl describe vmim -n %s -l %s=%s", namespace, kubevirt.InstanceNameLabel, l.name)
	if _, known := l.cached(); !known && time.Since(l.started) > patience {
		status.Problem("MachineUnknown", "the virtual machine "+r.Machine.Name+" cannot migrate: the agent cannot read its objects",
			"see the log of the agent for the errors of the API server")
	}
	if !o.switched {
		l.switched = time.Time{}
	} else if l.switched.IsZero() {
		l.switched = time.Now()
	} else if time.Since(l.switched) > patience {
		text := "the network has switched over to the target of the virtual machine " + r.Machine.Name + ", but KubeVirt does not say that the guest runs there"
		status.Problem("MigrationStuck", text, see)
		t.Warn(ctx, kube.PodReference(namespace, pod, types.UID(r.PodUID)), "MigrationStuck", text+"; "+see)
	}
	if o.migrates && slices.ContainsFunc(v.migrations, func(m *kubevirt.Migration) bool { return isOlder(m.CreationTimestamp, longMigration) }) {
		status.Notice("MigrationSlow", fmt.Sprintf("the virtual machine %s has been migrating for more than %s", r.Machine.Name, longMigration), see)
	}
}

func isOlder(t metav1.Time, d time.Duration) bool { return time.Since(t.Time) > d }

func (t *Task) record(r ipam.AttachmentRecord, message string) {
	t.Events.Add(api.Event{Kind: api.MachineMigrated, Network: r.Attachment.Network, Container: r.Owner, IfName: r.Attachment.IfName, Message: message})
}
