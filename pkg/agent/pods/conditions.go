package pods

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
)

// ready is the condition of IPPools and Networks.
const ready = "Ready"

// Lead does what is to be done once in the cluster for its pools and networks: their NetworkAttachmentDefinitions, conditions and
// events. It goes on after an error.
func (t *Task) Lead(ctx context.Context) error {
	status := t.Cache.Status()
	if !status.Synced {
		return nil
	}
	pools, networks := t.Cache.Pools(), t.Cache.Networks()
	// An admission webhook may be slow. Leave time for the conditions.
	limited, cancel := context.WithTimeout(ctx, syncInterval/2)
	results, err := t.syncDefinitions(limited, networks, invalidObjects(datastore.NetworkKind, status.Invalid))
	cancel()
	errs := []error{err}
	for network, r := range results {
		if r.err != nil {
			errs = append(errs, fmt.Errorf("network %s: %w", network, r.err))
		}
	}
	ctx, cancel = context.WithTimeout(ctx, syncInterval/2)
	defer cancel()
	ofPools, ofNetworks := poolConditions(pools, status.Invalid), networkConditions(networks, pools, status.Invalid, results)
	errs = append(errs, t.writeConditions(ctx, "ippools", ofPools), t.writeConditions(ctx, "networks", ofNetworks))
	for _, p := range pools {
		if s := p.Status; s.Free <= s.Usable/10 && s.Usable > 0 {
			t.Warn(ctx, kube.Reference{APIVersion: kube.GroupVersion.String(), Kind: "IPPool", Name: p.Name, UID: types.UID(p.UID)}, "AlmostFull",
				fmt.Sprintf("%d of %d addresses are free (blocks of several addresses count as used once a node has claimed them); add a range to the pool, or raise its quota if it has one", s.Free, s.Usable))
		}
	}
	return errors.Join(errs...)
}

// condition is the condition ready of an object.
type condition struct {
	// revision of the object that it is about; 0 if that is not known.
	revision int64
	// vni of a network, 0 if its type has none. The datastore reads it from the status if the specification has none. nil leaves the
	// status as it is.
	vni *int
	// reason and message are empty if the object is ready.
	reason, message string
}

// invalidObjects returns the conditions of the objects that cannot be decoded.
func invalidObjects(kind datastore.Kind, all []*datastore.InvalidObject) map[string]condition {
	out := make(map[string]condition)
	for _, o := range all {
		if o.Kind == kind {
			out[o.Name] = condition{reason: "Invalid", message: o.Err.Error()}
		}
	}
	return out
}

// poolConditions returns the conditions of all pools by name.
func poolConditions(pools []datastore.Pool, invalid []*datastore.InvalidObject) map[string]condition {
	out := invalidObjects(datastore.PoolKind, invalid)
	messages := datastore.CheckPools(pools)
	for _, p := range pools {
		if _, found := out[p.Name]; found {
			continue // p is an earlier version
		}
		c := condition{revision: p.Revision, message: messages[p.Name].Message}
		switch {
		case p.Deleting:
			c.reason = "Deleting"
		case c.message != "":
			c.reason = "Overlap"
		default:
			if err := p.CheckQuota(); err != nil {
				c.reason, c.message = "QuotaTooSmall", err.Error()
			}
		}
		out[p.Name] = c
	}
	return out
}

// networkConditions returns the conditions of all networks by name. A network is ready if pods of some namespaces can use it; then the message
// says why others cannot.
func networkConditions(networks []datastore.Network, pools []datastore.Pool, invalid []*datastore.InvalidObject, definitions map[string]definitionResult) map[string]condition {
	out := invalidObjects(datastore.NetworkKind, invalid)
	messages, ofPools := datastore.CheckNetworks(networks, pools), poolConditions(pools, invalid)
	for _, n := range networks {
		if _, found := out[n.Name]; found {
			continue // n is an earlier version
		}
		c := condition{revision: n.Revision, message: messages[n.Name].Message}
		if c.message == "" { // else the VNI may be that of another network
			c.vni = new(n.VNI())
		}
		pool := ofPools[n.Pool()]
		switch {
		case n.Deleting:
			c.reason, c.message = "Deleting", "the network is being deleted"
		case n.HasVNI() && n.VNI() == 0:
			c.reason = "VNIPending"
		case pool.reason != "":
			c.reason, c.message = "PoolNotReady", fmt.Sprintf("pool %q: %s", n.Pool(), pool.message)
		case c.message != "":
			c.reason = messages[n.Name].Reason
		case definitions[n.Name].err != nil:
			if c.message = definitions[n.Name].err.Error(); !definitions[n.Name].usable {
				c.reason = "DefinitionFailed"
			}
		}
		out[n.Name] = c
	}
	return out
}

// writeConditions writes the conditions that differ into the status of the objects.
func (t *Task) writeConditions(ctx context.Context, resource string, want map[string]condition) error {
	client := t.Dynamic.Resource(kube.GroupVersion.WithResource(resource))
	all, err := client.List(ctx, metav1.ListOptions{})
	if err != nil {
		return fmt.Errorf("%s: %w", resource, err)
	}
	var errs []error
	for i := range all.Items {
		o := &all.Items[i]
		c, found := want[o.GetName()]
		if !found || c.revision != 0 && strconv.FormatInt(c.revision, 10) != o.GetResourceVersion() {
			continue // the cache has another version; the next call of Lead has this one
		}
		patch, err := c.patch(o)
		if err == nil && patch != nil {
			_, err = client.Patch(ctx, o.GetName(), types.MergePatchType, patch, metav1.PatchOptions{}, "status")
			if err == nil && c.reason == "Overlap" {
				t.Warn(ctx, kube.ReferenceTo(o), c.reason, c.message)
			}
		}
		if err != nil && !apierrors.IsNotFound(err) && !apierrors.IsConflict(err) {
			errs = append(errs, fmt.Errorf("%s %s: %w", o.GetKind(), o.GetName(), err))
		}
	}
	return errors.Join(errs...)
}

// patch returns the change of an object that sets its condition and its VNI, or nil if it has them.
func (c condition) patch(o *unstructured.Unstructured) ([]byte, error) {
	var have struct {
		Status struct {
			Conditions []metav1.Condition `json:"conditions"`
			VNI        int                `json:"vni"`
		} `json:"status"`
	}
	text, err := o.MarshalJSON()
	if err == nil {
		err = json.Unmarshal(text, &have)
	}
	if err != nil {
		return nil, err
	}
	now := metav1.Condition{Type: ready, Status: metav1.ConditionTrue, Reason: ready, Message: c.message, ObservedGeneration: o.GetGeneration()}
	if c.reason != "" {
		now.Status, now.Reason = metav1.ConditionFalse, c.reason
	}
	newVNI := c.vni != nil && *c.vni != have.Status.VNI
	if !meta.SetStatusCondition(&have.Status.Conditions, now) && !newVNI {
		return nil, nil
	}
	status := map[string]any{"conditions": have.Status.Conditions}
	if newVNI {
		status["vni"] = c.vni
		if *c.vni == 0 {
			status["vni"] = nil // deletes the key
		}
	}
	return json.Marshal(map[string]any{"metadata": map[string]any{"resourceVersion": o.GetResourceVersion()}, "status": status})
}
