package kubepolicy

import (
	"fmt"
	"strings"
	"testing"

	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

func podWith(annotation string, status corev1.PodStatus) *Pod {
	return new(PodOf(&corev1.Pod{ObjectMeta: metav1.ObjectMeta{Annotations: map[string]string{nad.NetworkStatusAnnot: annotation}}, Status: status}))
}

// TestPrimaryAddresses: until the kubelet has reported the addresses of a pod, they are those of its annotation.
func TestPrimaryAddresses(t *testing.T) {
	t.Parallel()
	const annotation = `[{"name": "pods", "default": true, "ips": ["10.5.0.2", "fd00::2"]}, {"name": "lan", "ips": ["192.0.2.2"]}]`
	for want, status := range map[string]corev1.PodStatus{
		"[10.5.0.2 fd00::2]": {},
		"[10.5.0.3]":         {PodIPs: []corev1.PodIP{{IP: "10.5.0.3"}}},
		"[]":                 {PodIPs: []corev1.PodIP{{IP: "10.5.0.3"}}, Phase: corev1.PodSucceeded},
	} {
		if got := fmt.Sprint(podWith(annotation, status).PrimaryAddresses()); got != want {
			t.Errorf("%s, want %s", got, want)
		}
	}
}

// TestHostileAnnotation: a pod takes little memory, whatever its node writes into the annotation.
func TestHostileAnnotation(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x", 100_000)
	for name, annotation := range map[string]string{
		"addresses":  `[{"name": "lan", "ips": [` + strings.Repeat(`"10.0.0.1", `, 20_000) + `""]}]`,
		"interfaces": `[` + strings.Repeat(`{"name": "lan", "ips": ["10.0.0.1"]}, `, 5000) + `{}]`,
		"names":      `[{"name": "` + long + `"}, {"interface": "` + long + `"}, {"ips": ["fe80::1%` + long + `"]}]`,
	} {
		if text := fmt.Sprint(podWith(annotation, corev1.PodStatus{}).Interfaces); len(text) > 2000 || len(text) <= len("[]") {
			t.Errorf("%s: the pod keeps %d characters", name, len(text))
		}
	}
}
