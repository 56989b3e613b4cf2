package kube

import (
	"fmt"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/client-go/tools/cache"
)

// TestCandidates: the sync of a Service looks at the pods with its rarest label, and at all only if it requires no value.
func TestCandidates(t *testing.T) {
	t.Parallel()
	n := namespacePods{pods: cache.NewSharedIndexInformer(nil, &corev1.Pod{}, 0, cache.Indexers{byLabel: labelsOf})}
	must(n.pods.GetStore().Add(&backend{ObjectMeta: metav1.ObjectMeta{Name: "without addresses"}}))
	for i := range 1000 {
		m := metav1.ObjectMeta{Name: fmt.Sprint(i), Labels: map[string]string{"app": "vm", "name": fmt.Sprint(i / 2)}}
		must(n.pods.GetStore().Add(&backend{m, endpoint{pod: &corev1.Pod{ObjectMeta: m}}}))
	}
	for text, want := range map[string]int{"name=7": 2, "app=vm,name in (7)": 2, "app=vm": 1000, "name=none": 0, "name!=7": 1001, "name in (1,2)": 1001} {
		s, err := labels.Parse(text)
		if err != nil {
			t.Fatal(err)
		}
		if got := len(n.candidates(s)); got != want {
			t.Errorf("%s: %d pods, want %d", text, got, want)
		}
	}
}
