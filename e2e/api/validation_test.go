package api_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// stored is an object of any kind, as the API server and underlayctl print it.
type stored struct {
	Metadata metav1.ObjectMeta
	Spec     map[string]any
	Status   struct{ Conditions []metav1.Condition }
}

func (o object) path() string {
	return "/apis/" + v1alpha1.GroupVersion.String() + "/" + o.kind.Resource()
}

func get(t *testing.T, api *testutil.APIServer, o object) (s stored) {
	t.Helper()
	text, err := api.Request("GET", o.path()+"/"+o.name, "")
	if err == nil {
		err = json.Unmarshal([]byte(text), &s)
	}
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// write creates or replaces an object. Unknown fields are errors, as with kubectl.
func write(t *testing.T, api *testutil.APIServer, o object) error {
	t.Helper()
	const strict = "?fieldValidation=Strict"
	if !o.update {
		_, err := api.Request("POST", o.path()+strict, o.manifest())
		return err
	}
	for {
		version := fmt.Sprintf("metadata: {resourceVersion: %q, ", get(t, api, o).Metadata.ResourceVersion)
		_, err := api.Request("PUT", o.path()+"/"+o.name+strict, strings.Replace(o.manifest(), "metadata: {", version, 1))
		if err == nil || !strings.Contains(err.Error(), `"Conflict"`) { // else the controller has written the status
			return err
		}
	}
}

// waitCondition waits until a pool or a network has the condition Ready that its row says.
func waitCondition(t *testing.T, api *testutil.APIServer, o object) {
	t.Helper()
	status, reason := metav1.ConditionFalse, o.reason
	if reason == "" {
		status, reason = metav1.ConditionTrue, v1alpha1.ReasonReady
	}
	e2etest.Within(t, func() error {
		c := meta.FindStatusCondition(get(t, api, o).Status.Conditions, v1alpha1.ConditionReady)
		if c == nil || c.Status != status || c.Reason != reason || !strings.Contains(c.Message, o.want) {
			return fmt.Errorf("%s has the condition %+v, want %s, %s, %q", o, c, status, reason, o.want)
		}
		return nil
	})
}

// TestKubernetesRefuses: the API server refuses each invalid object, and names the field. If it cannot find the fault,
// the controller reports it in a condition. Valid objects stay ready, and containers get their addresses.
func TestKubernetesRefuses(t *testing.T) {
	t.Parallel()
	c, api := e2etest.NewKubernetesCluster(t, 1)
	c.Apply(lab.ServiceAddresses("10.96.0.0/16")) // this API server has no Services, so the controller publishes none
	controls := slices.Concat(existing, valid)
	for _, o := range controls {
		if err := write(t, api, o); err != nil {
			t.Fatalf("%s: %v", o, err)
		}
	}
	// Of two objects in conflict the older one stays ready, and Kubernetes counts ages in whole seconds.
	created := get(t, api, controls[len(controls)-1]).Metadata.CreationTimestamp
	e2etest.Eventually(t, "the next second", func() bool { return time.Since(created.Time) > time.Second })
	controls = slices.DeleteFunc(controls, func(o object) bool { return o.kind == datastore.BGPKind }) // it has no status
	for _, o := range controls {
		waitCondition(t, api, o)
	}
	readySince := func() (times []metav1.Time) {
		for _, o := range controls {
			waitCondition(t, api, o)
			times = append(times, meta.FindStatusCondition(get(t, api, o).Status.Conditions, v1alpha1.ConditionReady).LastTransitionTime)
		}
		return times
	}
	before := readySince()

	var accepted []object
	for _, o := range invalid {
		switch err := write(t, api, o); {
		case o.reason != "" && err == nil:
			accepted = append(accepted, o)
		case o.reason != "":
			t.Errorf("%s is refused; remove notReady from its row: %v", o, err)
		case err == nil || !strings.Contains(err.Error(), o.want):
			t.Errorf("%s: %v, want %q", o, err, o.want)
		}
	}
	for _, o := range accepted {
		waitCondition(t, api, o)
	}
	if diff := cmp.Diff(before, readySince()); diff != "" {
		t.Errorf("valid objects were not ready meanwhile (-before +after):\n%s", diff)
	}
	h := c.Nodes[0]
	a := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours), Conf: h.FromPool("lan", nil)}
	a.Namespace, a.Runtime = e2etest.NewContainer(t, h.Host, "c1")
	a.AddAny()
}

// TestUnderlayctlRefuses: underlayctl refuses each invalid object, and names the field. It changes nothing in etcd, not
// even for a valid object of the same file.
func TestUnderlayctlRefuses(t *testing.T) {
	t.Parallel()
	c := e2etest.NewCluster(t, 1)
	h := c.Nodes[0]
	var manifests []string
	for _, o := range slices.Concat(existing, valid) {
		manifests = append(manifests, o.manifest())
	}
	c.Apply(manifests...)
	written := func() (all []string) {
		for _, kind := range []datastore.Kind{datastore.PoolKind, datastore.NetworkKind, datastore.BGPKind} {
			var list struct{ Items []stored }
			if err := json.Unmarshal([]byte(h.Ctl("get", kind.Resource(), "-o", "json")), &list); err != nil {
				t.Fatal(err)
			}
			for _, s := range list.Items { // the agent writes their status
				all = append(all, fmt.Sprint(kind, " ", s.Metadata.Name, " ", s.Metadata.UID, " ", s.Metadata.Generation, s.Spec))
			}
		}
		return all
	}
	before := written()
	if len(before) != len(manifests) {
		t.Fatalf("%d objects were applied, and etcd has %q", len(manifests), before)
	}
	beside := lab.Pool("beside", "ipv4: {ranges: [{subnet: 203.0.113.0/24}]}")
	for _, o := range invalid {
		_, err := h.TryApply(beside, o.manifest())
		if err == nil {
			t.Fatalf("%s is accepted", o)
		}
		// The error of Exec begins with the command, which has the manifest.
		if _, said, _ := strings.Cut(err.Error(), "exit status"); !strings.Contains(said, o.want) {
			t.Errorf("%s: %s, want %q", o, said, o.want)
		}
	}
	if diff := cmp.Diff(before, written()); diff != "" {
		t.Errorf("objects in etcd (-before +after):\n%s", diff)
	}
	c.Apply(beside)
}
