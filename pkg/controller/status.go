package controller

import (
	"context"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// All agents watch pools and networks. So a status is written at once only if a condition has changed in more than its
// message. Other changes wait until the last write is that old.
const (
	// largeInterval is for a number that has changed by more than a sixteenth.
	largeInterval = 5 * time.Second
	// smallInterval is for the rest.
	smallInterval = time.Minute
	// nodesPerInterval: in a cluster of more nodes, both intervals are longer in proportion. The API server takes 50 µs to deliver
	// a write to one agent, so a status that keeps changing costs it 0.5 % of a core at most.
	nodesPerInterval = 500
)

const (
	// maxMessage is the length of the message of a condition, in bytes.
	maxMessage = 4096
	// maxNames is how many pods or nodes a message names.
	maxNames = 10
)

// statusChange is a status that may differ from the stored one.
type statusChange struct {
	kind   datastore.Kind
	meta   datastore.Meta
	old    any
	status any
	// interval is the shortest time since the last write.
	interval time.Duration
}

// writeStatus writes a status if it has changed and is due, and reports whether it did.
func (t *term) writeStatus(ctx context.Context, c statusChange) bool {
	last := t.written.get(c.meta.UID)
	if reflect.DeepEqual(c.old, c.status) || !t.isDue(last.Add(c.interval*time.Duration(max(t.agents, nodesPerInterval))/nodesPerInterval)) {
		return false
	}
	return t.try(ctx, "write status", string(c.kind)+" "+c.meta.Name, func() error {
		// The typed client would refuse an object whose specification is invalid.
		text, err := json.Marshal(c.status)
		if err == nil {
			_, err = t.conf.Backend.UpdateStatus(ctx, datastore.Object{Kind: c.kind, Meta: c.meta, Status: text})
		}
		if err == nil {
			*last = time.Now()
		}
		return err
	})
}

// interval returns the interval of a change. counts has pairs of an old and a new number.
func interval(old, now []metav1.Condition, counts ...[2]int64) time.Duration {
	sameButMessage := func(a, b metav1.Condition) bool { a.Message = b.Message; return a == b }
	switch {
	case !slices.EqualFunc(old, now, sameButMessage):
		return 0
	case slices.ContainsFunc(counts, func(n [2]int64) bool { return max(n[0], n[1])-min(n[0], n[1]) > n[0]/16 }):
		return largeInterval
	}
	return smallInterval
}

// withReady returns a copy of conditions with the condition Ready. It is True if the problem has no reason.
func withReady(conditions []metav1.Condition, of datastore.Meta, p datastore.Problem) []metav1.Condition {
	c := metav1.Condition{Type: v1alpha1.ConditionReady, Status: metav1.ConditionFalse, Reason: p.Reason, Message: p.Message}
	if p.Reason == "" {
		c.Status, c.Reason = metav1.ConditionTrue, v1alpha1.ReasonReady
	}
	return with(conditions, of, c)
}

// with returns a copy of conditions in which one is set.
func with(conditions []metav1.Condition, of datastore.Meta, c metav1.Condition) []metav1.Condition {
	conditions = slices.Clone(conditions)
	c.ObservedGeneration, c.Message = of.Generation, shorten(c.Message, maxMessage)
	meta.SetStatusCondition(&conditions, c)
	return conditions
}

// warnOfConditions warns of each condition that has begun to report a problem, or does so for a new specification.
func (t *term) warnOfConditions(kind datastore.Kind, about datastore.Meta, old, now []metav1.Condition) {
	expected := []string{v1alpha1.ReasonReady, v1alpha1.ReasonDeleting, v1alpha1.ReasonVNIPending, v1alpha1.ReasonPreserved}
	for _, c := range now {
		before := meta.FindStatusCondition(old, c.Type)
		isNew := before == nil || before.Reason != c.Reason || before.ObservedGeneration != c.ObservedGeneration
		if isNew && !slices.Contains(expected, c.Reason) {
			t.warn(kind, about, c.Reason, c.Message)
		}
	}
}

// warn logs a problem of an object. On Kubernetes it also records an event.
func (t *term) warn(kind datastore.Kind, about datastore.Meta, reason, message string) {
	t.conf.Log.Warn(message, "kind", kind, "name", about.Name, "reason", reason)
	if t.kubernetes != nil {
		t.kubernetes.Warn(datastore.Object{Kind: kind, Meta: about}, reason, message)
	}
}

// shorten cuts a text to about n bytes of valid UTF-8.
func shorten(text string, n int) string {
	if len(text) > n {
		text = text[:n] + "..."
	}
	return strings.ToValidUTF8(text, "")
}

// enumerate joins the first of total items, and says how many it leaves out.
func enumerate(items []string, total int) string {
	items = items[:min(len(items), maxNames)]
	text := strings.Join(items, ", ")
	if total > len(items) {
		text += fmt.Sprintf(" and %d more", total-len(items))
	}
	return text
}
