package kube

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

func serviceCIDR(name string, cidrs ...string) *networkingv1.ServiceCIDR {
	return &networkingv1.ServiceCIDR{ObjectMeta: metav1.ObjectMeta{Name: name}, Spec: networkingv1.ServiceCIDRSpec{CIDRs: cidrs}}
}

func service(name string, externalIPs ...string) *corev1.Service {
	return &corev1.Service{ObjectMeta: metav1.ObjectMeta{Name: name}, Spec: corev1.ServiceSpec{ExternalIPs: externalIPs}}
}

// published waits for a second, and returns the specification of the ServiceAddressSet with the number of its versions.
func (f *fixture) published() (spec string, versions int64) {
	time.Sleep(time.Second)
	o, _ := f.store.Backend.Get(f.Context(), datastore.ServiceAddressKind, v1alpha1.ServiceAddressSetName) // it may be missing
	return string(o.Spec), o.Generation
}

// TestServiceAddresses: the set follows the cluster within a second, and is written only when it changes.
func TestServiceAddresses(t *testing.T) {
	run(t, func(f *fixture) {
		ctx, create := f.Context(), metav1.CreateOptions{}
		want := func(prefixes string, versions int64) {
			f.Helper()
			all := strings.Split(prefixes, ",") // the first and the last are ServiceCIDRs
			spec := fmt.Sprintf(`{"prefixes":[%s],"serviceCIDRs":[%s,%s],"omitted":0}`, prefixes, all[0], all[len(all)-1])
			if got, n := f.published(); got != spec || n != versions {
				f.Errorf("version %d is %s, want version %d with %s", n, got, versions, spec)
			}
		}
		balanced := service("balanced")
		balanced.Status.LoadBalancer.Ingress = []corev1.LoadBalancerIngress{
			{IP: "192.0.2.8"}, {IP: "192.0.2.20", IPMode: new(corev1.LoadBalancerIPModeProxy)}, {Hostname: "example.com"}}
		f.must(f.services.Create(ctx, balanced, create))
		f.start()
		if got, _ := f.published(); got != "" {
			f.Errorf("without a ServiceCIDR: %s", got)
		}
		f.must(f.serviceCIDRs.Create(ctx, serviceCIDR("kubernetes", "10.96.0.0/16", "fd00:96::/112"), create))
		want(`"10.96.0.0/16","192.0.2.8/32","fd00:96::/112"`, 1)

		headless := service("headless", "192.0.2.30")
		headless.Spec.ClusterIP = corev1.ClusterIPNone
		for _, s := range []*corev1.Service{service("plain"), headless,
			service("odd", "127.0.0.1", "224.0.0.1", "169.254.169.254", "fe80::1", "::", "255.255.255.255", "x", "10.96.0.7", "::ffff:192.0.2.8")} {
			f.must(f.services.Create(ctx, s, create))
		}
		want(`"10.96.0.0/16","192.0.2.8/32","fd00:96::/112"`, 1)

		f.must(f.services.Create(ctx, service("external", "192.0.2.9"), create))
		want(`"10.96.0.0/16","192.0.2.8/31","fd00:96::/112"`, 2)
		f.must(f.serviceCIDRs.Create(ctx, serviceCIDR("more", "10.97.0.0/16"), create))
		want(`"10.96.0.0/15","192.0.2.8/31","fd00:96::/112"`, 3)
		f.must(f.services.Update(ctx, service("external"), metav1.UpdateOptions{}))
		want(`"10.96.0.0/15","192.0.2.8/32","fd00:96::/112"`, 4)
		f.must(nil, f.store.Delete(ctx, datastore.ServiceAddressKind, v1alpha1.ServiceAddressSetName))
		want(`"10.96.0.0/15","192.0.2.8/32","fd00:96::/112"`, 1)

		for i := range 100 { // in two seconds
			f.must(f.services.Create(ctx, service(fmt.Sprint("s", i), fmt.Sprint("198.51.100.", i)), create))
			time.Sleep(20 * time.Millisecond)
		}
		if _, n := f.published(); n > 1+6 {
			f.Errorf("100 changes in two seconds have made %d versions", n-1)
		}

		f.must(f.services.Create(ctx, service("flood", scattered(5000)...), create))
		time.Sleep(time.Minute)
		events, err := f.events("").List(ctx, metav1.ListOptions{})
		if err != nil || len(events.Items) != 1 || events.Items[0].Reason != "TooManyAddresses" {
			f.Errorf("events of a full set: %v, %v", events, err)
		}
	})
}

// scattered returns addresses that cannot be merged.
func scattered(n int) (all []string) {
	for i := range n {
		all = append(all, fmt.Sprintf("100.64.%d.%d", i/100, i%100*2))
	}
	return all
}

// TestTooManyAddresses: a namespace with more externalIPs than there is room for displaces only its own.
func TestTooManyAddresses(t *testing.T) {
	t.Parallel()
	flood, small := service("flood", scattered(10000)...), service("small", "203.0.113.7")
	flood.Namespace, small.Namespace = "a", "b"
	flood.Status.LoadBalancer.Ingress = []corev1.LoadBalancerIngress{{IP: "203.0.113.9"}}
	got := merge([]*networkingv1.ServiceCIDR{serviceCIDR("kubernetes", "fd00:96::/112")}, []*corev1.Service{flood, small})
	if want := 10000 + 3 - v1alpha1.MaxServicePrefixes; len(got.Prefixes) != v1alpha1.MaxServicePrefixes || got.Omitted != want {
		t.Errorf("%d prefixes and %d omitted, want a full set and %d", len(got.Prefixes), got.Omitted, want)
	}
	for _, p := range []string{"fd00:96::/112", "203.0.113.7/32", "203.0.113.9/32"} {
		if !slices.Contains(got.Prefixes, netip.MustParsePrefix(p)) {
			t.Errorf("%s is omitted", p)
		}
	}
}
