package kube

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/intstr"
	clienttesting "k8s.io/client-go/testing"
	"k8s.io/utils/ptr"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
)

// runWithServices runs a test with two nodes and the network lan, which the namespace shop may use, and the namespace other may not.
func runWithServices(t *testing.T, test func(f *fixture)) {
	run(t, func(f *fixture) {
		var created atomic.Int64
		f.api.PrependReactor("*", "endpointslices", func(a clienttesting.Action) (bool, runtime.Object, error) {
			if write, ok := a.(clienttesting.CreateAction); ok { // or an update
				s := write.GetObject().(*discoveryv1.EndpointSlice)
				s.Name = cmp.Or(s.Name, fmt.Sprint(s.GenerateName, created.Add(1)))
				s.UID = types.UID(s.Name)
			}
			return false, nil, nil
		})
		for _, name := range []string{"n1", "n2"} {
			f.must(f.nodes.Create(f.Context(), &corev1.Node{ObjectMeta: metav1.ObjectMeta{Name: name}}, metav1.CreateOptions{}))
		}
		f.addNamespace("shop", "red")
		f.addNamespace("other", "blue")
		f.network("lan", "red", "")
		test(f)
	})
}

// put creates or replaces an object, as a new version.
func put[T interface {
	runtime.Object
	metav1.Object
}, L runtime.Object](f *fixture, r resource[T, L], o T) {
	f.Helper()
	o.SetResourceVersion(fmt.Sprint(time.Now().UnixNano()))
	_, err := r.Update(f.Context(), o, metav1.UpdateOptions{})
	if apierrors.IsNotFound(err) {
		_, err = r.Create(f.Context(), o, metav1.CreateOptions{})
	}
	f.must(nil, err)
}

func (f *fixture) servicesOf(namespace string) resource[*corev1.Service, *corev1.ServiceList] {
	return newFake(f.api, corev1.SchemeGroupVersion.WithResource("services"), "Service", namespace, func(l *corev1.ServiceList) *[]corev1.Service { return &l.Items })
}

// putService writes a headless Service of the namespace shop, for the pods app=web on the network lan.
func (f *fixture) putService(name string, changes ...func(*corev1.Service)) {
	f.Helper()
	s := &corev1.Service{
		ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: name, UID: types.UID(name),
			Annotations: map[string]string{networkAnnotation: "lan", selectorAnnotation: "app=web"}},
		Spec: corev1.ServiceSpec{ClusterIP: corev1.ClusterIPNone, IPFamilies: []corev1.IPFamily{corev1.IPv4Protocol, corev1.IPv6Protocol}},
	}
	for _, change := range changes {
		change(s)
	}
	put(f, f.servicesOf(s.Namespace), s)
}

func networkStatus(definition, addresses string) string {
	return fmt.Sprintf(`[{"name": "pods", "default": true, "ips": ["10.0.0.1"]}, {"name": %q, "ips": ["%s"]}, {"name": "shop/storage", "ips": ["203.0.113.1"]}]`,
		definition, strings.ReplaceAll(addresses, " ", `", "`))
}

// putPod writes a pod app=web of the namespace shop, which is ready and has addresses on the network lan.
func (f *fixture) putPod(name, addresses string, changes ...func(*corev1.Pod)) {
	f.Helper()
	p := &corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: name, UID: types.UID(name), Labels: map[string]string{"app": "web"},
			Annotations: map[string]string{nad.NetworkStatusAnnot: networkStatus("shop/lan", addresses)}},
		Spec: corev1.PodSpec{NodeName: "n1"},
		Status: corev1.PodStatus{Phase: corev1.PodRunning, PodIPs: []corev1.PodIP{{IP: "10.0.0.1"}}, Conditions: []corev1.PodCondition{
			{Type: corev1.PodReady, Status: corev1.ConditionTrue}, {Type: corev1.PodReadyToStartContainers, Status: corev1.ConditionTrue}}},
	}
	for _, change := range changes {
		change(p)
	}
	put(f, f.podsOf(p.Namespace), p)
}

func notReady(p *corev1.Pod) { p.Status.Conditions[0].Status = corev1.ConditionFalse }

func terminating(p *corev1.Pod) { p.DeletionTimestamp = new(metav1.Now()) }

// describe returns "pod address,... [hostname] [port]... [unready] [draining]" for each endpoint.
func describe(all ...discoveryv1.EndpointSlice) string {
	var lines []string
	for _, s := range all {
		for _, e := range s.Endpoints {
			line := e.TargetRef.Name + " " + strings.Join(e.Addresses, ",") + " " + ptr.Deref(e.Hostname, "")
			for _, p := range s.Ports {
				line += fmt.Sprint(" ", *p.Port)
			}
			if !*e.Conditions.Ready {
				line += " unready"
			}
			if *e.Conditions.Terminating && *e.Conditions.Serving {
				line += " draining"
			}
			lines = append(lines, strings.Join(strings.Fields(line), " "))
		}
	}
	slices.Sort(lines)
	return strings.Join(lines, "; ")
}

// wantEndpoints waits for a second, and compares the endpoints of a Service. "none" stands for no EndpointSlice.
func (f *fixture) wantEndpoints(service, want string) {
	f.Helper()
	time.Sleep(time.Second)
	l, err := f.endpointSlices("").List(f.Context(), metav1.ListOptions{
		LabelSelector: discoveryv1.LabelServiceName + "=" + service + "," + discoveryv1.LabelManagedBy + "=" + sliceManager})
	f.must(nil, err)
	got := describe(l.Items...)
	if len(l.Items) == 0 {
		got = "none"
	}
	if got != want {
		f.Errorf("%s has %q, want %q", service, got, want)
	}
}

// requests returns the namespace of each request with a verb for a resource, since the last call of ClearActions.
func (f *fixture) requests(verb, resource string) (namespaces []string) {
	for _, a := range f.api.Actions() {
		if a.Matches(verb, resource) {
			namespaces = append(namespaces, a.GetNamespace())
		}
	}
	return namespaces
}

// TestEndpoints: a Service has the addresses of its pods on its network, with their names and ports, as long as it has the annotations.
func TestEndpoints(t *testing.T) {
	runWithServices(t, func(f *fixture) {
		ports := []corev1.ContainerPort{{Name: "http", ContainerPort: 8080, Protocol: corev1.ProtocolTCP}}
		f.putPod("a", "192.0.2.1 2001:db8::1 fe80::1", func(p *corev1.Pod) {
			p.Spec.Hostname, p.Spec.Subdomain, p.Spec.Containers = "first", "web", []corev1.Container{{Ports: ports}}
		})
		f.putPod("b", "192.0.2.2 192.0.2.2 127.0.0.1", notReady, func(p *corev1.Pod) {
			p.Spec.InitContainers = []corev1.Container{{Ports: ports},
				{RestartPolicy: new(corev1.ContainerRestartPolicyAlways), Ports: []corev1.ContainerPort{{Name: "http", ContainerPort: 81, Protocol: corev1.ProtocolTCP}}}}
		})
		f.putPod("unselected", "192.0.2.3", func(p *corev1.Pod) { p.Labels = nil })
		f.putPod("foreign", "192.0.2.4", func(p *corev1.Pod) { p.Namespace = "other" })
		f.putPod("elsewhere", "", func(p *corev1.Pod) { p.Annotations[nad.NetworkStatusAnnot] = networkStatus("default/lan", "192.0.2.5") })
		f.putService("plain", func(s *corev1.Service) { s.Annotations = nil })
		f.start()
		f.wantEndpoints("plain", "none")
		if got := f.requests("list", "pods"); len(got) > 0 {
			f.Errorf("without such Services, the pods of %q are read", got)
		}

		f.putService("web", func(s *corev1.Service) {
			s.Spec.Ports = []corev1.ServicePort{{Port: 80, Protocol: corev1.ProtocolTCP, TargetPort: intstr.FromString("http")}}
		})
		f.putService("peers", func(s *corev1.Service) {
			s.Spec.PublishNotReadyAddresses, s.Spec.IPFamilies = true, s.Spec.IPFamilies[:1]
		})
		const both = "a 192.0.2.1 first 8080; a 2001:db8::1 first 8080; b 192.0.2.2 81 unready"
		f.wantEndpoints("web", both)
		f.wantEndpoints("peers", "a 192.0.2.1; b 192.0.2.2")
		if got := f.requests("list", "pods"); !slices.Equal(got, []string{"shop"}) {
			f.Errorf("the pods of %q are read", got)
		}
		all, err := f.endpointSlices("shop").List(f.Context(), metav1.ListOptions{})
		f.must(nil, err)
		for _, s := range all.Items {
			f.must(nil, f.endpointSlices("shop").Delete(f.Context(), s.Name, metav1.DeleteOptions{}))
		}
		f.wantEndpoints("web", both)

		f.putPod("a", "192.0.2.1", func(p *corev1.Pod) { p.Labels = nil })
		f.putPod("unselected", "192.0.2.3")
		f.must(nil, f.podsOf("shop").Delete(f.Context(), "b", metav1.DeleteOptions{}))
		f.wantEndpoints("peers", "unselected 192.0.2.3")
		f.putService("web", func(s *corev1.Service) { s.Annotations = nil })
		f.wantEndpoints("web", "none")
		f.must(nil, f.servicesOf("shop").Delete(f.Context(), "peers", metav1.DeleteOptions{}))
		f.wantEndpoints("peers", "none")
		f.putService("web")
		f.wantEndpoints("web", "unselected 192.0.2.3")
		if got := f.requests("list", "pods"); len(got) != 2 {
			f.Errorf("the pods were read %d times: their informer has not ended with the last Service", len(got))
		}
	})
}

// TestReleasedAddresses: no address is ready that another pod may have, or will have in a moment, even with publishNotReadyAddresses.
func TestReleasedAddresses(t *testing.T) {
	runWithServices(t, func(f *fixture) {
		f.putService("web")
		f.putService("peers", func(s *corev1.Service) { s.Spec.PublishNotReadyAddresses = true })
		f.start()
		for _, tt := range []struct {
			change func(*corev1.Pod)
			web    string
		}{
			{terminating, "a 192.0.2.1 unready draining"},
			{func(p *corev1.Pod) { p.Status.Phase = corev1.PodSucceeded }, ""},
			{func(p *corev1.Pod) { p.Status.Phase = corev1.PodFailed }, ""},
			{func(p *corev1.Pod) { p.Status.Conditions[1].Status = corev1.ConditionFalse }, ""}, // the sandbox has died
			{func(p *corev1.Pod) { p.Status.PodIPs[0].IP = "10.0.0.2" }, ""},                    // the annotation is of the last sandbox
			{func(p *corev1.Pod) { p.Status.PodIPs = nil }, ""},
			{func(p *corev1.Pod) { p.Annotations[nad.NetworkStatusAnnot] = "[" }, ""},
		} {
			f.putPod("a", "192.0.2.1")
			f.wantEndpoints("peers", "a 192.0.2.1")
			f.putPod("a", "192.0.2.1", tt.change)
			f.wantEndpoints("web", tt.web)
			f.wantEndpoints("peers", "")
		}
		f.putPod("a", "192.0.2.1")
		f.wantEndpoints("peers", "a 192.0.2.1")
		n := &corev1.Node{ObjectMeta: metav1.ObjectMeta{Name: "n1"}, Spec: corev1.NodeSpec{Taints: []corev1.Taint{{Key: corev1.TaintNodeOutOfService}}}}
		put(f, f.nodes, n)
		f.wantEndpoints("peers", "")
		n.Spec.Taints = nil
		put(f, f.nodes, n)
		f.wantEndpoints("peers", "a 192.0.2.1")
	})
}

// TestMachineEndpoints: each version of the EndpointSlice has a virtual machine once and ready, through a migration that is aborted and
// one that succeeds.
func TestMachineEndpoints(t *testing.T) {
	runWithServices(t, func(f *fixture) {
		machine := func(p *corev1.Pod) {
			p.Name = "virt-launcher-" + p.Name
			p.OwnerReferences = []metav1.OwnerReference{{APIVersion: "kubevirt.io/v1", Kind: "VirtualMachineInstance", UID: "vmi", Controller: new(true)}}
		}
		target := func(p *corev1.Pod) {
			p.Spec.NodeName, p.CreationTimestamp, p.Labels["kubevirt.io/migrationJobUID"] = "n2", metav1.Now(), "job"
		}
		arrived := func(p *corev1.Pod) { p.Annotations["kubevirt.io/migration-target-ready-timestamp"] = "now" }
		f.putService("web", func(s *corev1.Service) { s.Spec.IPFamilies = s.Spec.IPFamilies[:1] })
		f.putPod("source", "192.0.2.1", machine)
		f.start()
		f.wantEndpoints("web", "virt-launcher-source 192.0.2.1")
		f.api.ClearActions()
		for _, step := range []struct {
			pod     string
			changes []func(*corev1.Pod)
			want    string
		}{
			{"aborted", []func(*corev1.Pod){target}, "source"},
			{"aborted", []func(*corev1.Pod){target, terminating}, "source"},
			{"target", []func(*corev1.Pod){target, notReady}, "source"},
			{"target", []func(*corev1.Pod){target, arrived, notReady}, "source"},
			{"target", []func(*corev1.Pod){target, arrived}, "target"},
			{"source", []func(*corev1.Pod){terminating}, "target"},
		} {
			f.putPod(step.pod, "192.0.2.1", append(step.changes, machine)...)
			f.wantEndpoints("web", "virt-launcher-"+step.want+" 192.0.2.1")
		}
		if writes := slices.Concat(f.requests("create", "endpointslices"), f.requests("update", "endpointslices"), f.requests("delete", "endpointslices")); len(writes) != 1 {
			f.Errorf("%d writes, want one that replaces the pod", len(writes))
		}
	})
}

// TestEndpointsOfNextLeader: a controller changes no slice before it has read the pods, nor one that is right. It deletes those that are left.
func TestEndpointsOfNextLeader(t *testing.T) {
	runWithServices(t, func(f *fixture) {
		var away atomic.Bool
		f.api.PrependReactor("list", "pods", func(clienttesting.Action) (bool, runtime.Object, error) { return away.Load(), nil, errors.New("away") })
		f.putService("web")
		f.putService("former")
		f.putPod("a", "192.0.2.1")
		stop := f.start()
		f.wantEndpoints("former", "a 192.0.2.1")
		stop()
		f.putService("former", func(s *corev1.Service) { s.Annotations = nil })
		away.Store(true)
		f.api.ClearActions()
		f.start()
		f.wantEndpoints("former", "none")
		f.wantEndpoints("web", "a 192.0.2.1")
		away.Store(false)
		time.Sleep(time.Minute)
		if n := len(f.requests("create", "endpointslices")) + len(f.requests("update", "endpointslices")); n > 0 {
			f.Errorf("the next leader has written %d slices", n)
		}
		f.putPod("b", "192.0.2.2")
		f.wantEndpoints("web", "a 192.0.2.1; b 192.0.2.2")
	})
}

// TestServiceEvents: a Service that is refused has no endpoints, and one event says why. Others have one if they will not work as meant.
func TestServiceEvents(t *testing.T) {
	runWithServices(t, func(f *fixture) {
		f.network("blue", "blue", "")
		f.network("guarded", "red", ", guard: {}")
		datastoretest.Put(f.T, f.store, datastore.NetworkKind, "segment", "type: Segment, namespaceSelector: {}")
		f.addNamespace("default", "blue")
		for _, namespace := range []string{"default", "other"} {
			put(f, f.definitions(namespace), &definition{ObjectMeta: metav1.ObjectMeta{Namespace: namespace, Name: "own"},
				Spec: nad.NetworkAttachmentDefinitionSpec{Config: `{"type": "macvlan", "ipam": {"type": "dhcp"}}`}})
		}
		f.putPod("a", "192.0.2.1")
		for i, definition := range []string{"default/own", "other/own", "default/blue", "shop/segment", "shop/guarded"} {
			f.putPod(fmt.Sprint("p", i), "", func(p *corev1.Pod) { p.Annotations[nad.NetworkStatusAnnot] = networkStatus(definition, "192.0.2.9") })
		}
		f.start()
		time.Sleep(time.Minute)
		f.must(f.endpointSlices("shop").Create(f.Context(), &discoveryv1.EndpointSlice{ObjectMeta: metav1.ObjectMeta{Namespace: "shop",
			Labels:          map[string]string{discoveryv1.LabelServiceName: "converted", discoveryv1.LabelManagedBy: "endpointslice-controller.k8s.io"},
			OwnerReferences: []metav1.OwnerReference{{UID: "converted", Controller: new(true)}}}}, metav1.CreateOptions{}))

		const a, ip = "a 192.0.2.1", "10.96.0.1"
		for _, tt := range []struct {
			name, network, selector string
			spec                    corev1.ServiceSpec
			endpoints, event        string
		}{
			{"good", "shop/lan", "app in (web, db), !canary", corev1.ServiceSpec{}, a, ""},
			{"shared", "default/own", "app=web", corev1.ServiceSpec{}, "p0 192.0.2.9", ""},
			{"both", "lan", "app=web", corev1.ServiceSpec{Selector: map[string]string{"app": "web"}}, a, "PrimaryAddresses: the Service has spec.selector"},
			{"converted", "lan", "app=web", corev1.ServiceSpec{}, a, "PrimaryAddresses: Kubernetes keeps"},
			{"invalid", "lan", "app: web", corev1.ServiceSpec{}, "none", "InvalidSelector: annotation underlay-cni.github.io/selector: "},
			{"all", "lan", " ", corev1.ServiceSpec{}, "none", "InvalidSelector: annotation underlay-cni.github.io/selector is missing"},
			{"unnamed", "", "app=web", corev1.ServiceSpec{}, "none", "NetworkNotFound: annotation"},
			{"unknown", "later", "app=web", corev1.ServiceSpec{}, "none", `NetworkNotFound: there is no NetworkAttachmentDefinition "later"`},
			{"excluded", "blue", "app=web", corev1.ServiceSpec{}, "none", `NetworkNotAllowed: network "blue"`},
			{"borrowed", "default/blue", "app=web", corev1.ServiceSpec{}, "none", `NetworkNotAllowed: network "blue"`},
			{"foreign", "other/own", "app=web", corev1.ServiceSpec{}, "none", `NetworkNotAllowed: pods in the namespace "shop" may not`},
			{"external", "lan", "app=web", corev1.ServiceSpec{Type: corev1.ServiceTypeExternalName}, "none", "InvalidService: "},
			{"reached", "guarded", "app=web", corev1.ServiceSpec{ClusterIP: ip}, "p4 192.0.2.9", ""},
			{"unreached", "lan", "app=web", corev1.ServiceSpec{ClusterIP: ip}, a, "ClusterIPUnreachable: a node does not reach"},
			{"reference", "default/own", "app=web", corev1.ServiceSpec{ClusterIP: ip}, "p0 192.0.2.9", "ClusterIPUnreachable: a node does not reach"},
			{"apart", "segment", "app=web", corev1.ServiceSpec{}, "p3 192.0.2.9", ""},
			{"isolated", "segment", "app=web", corev1.ServiceSpec{ClusterIP: ip}, "none", `ClusterIPUnreachable: network "segment" is a segment`},
		} {
			f.putService(tt.name, func(s *corev1.Service) {
				s.Annotations, s.Spec = map[string]string{networkAnnotation: tt.network, selectorAnnotation: tt.selector}, tt.spec
				if s.Spec.ClusterIP == "" {
					s.Spec.ClusterIP = corev1.ClusterIPNone
				}
			})
			f.wantEndpoints(tt.name, tt.endpoints)
			events, err := f.events("shop").List(f.Context(), metav1.ListOptions{})
			f.must(nil, err)
			var got []string
			for _, e := range events.Items {
				if e.InvolvedObject.Name == tt.name {
					got = append(got, slices.Repeat([]string{e.Reason + ": " + e.Message}, int(e.Count))...)
				}
			}
			if len(got) != min(1, len(tt.event)) || !strings.HasPrefix(strings.Join(got, ""), tt.event) {
				f.Errorf("%s has the events %q, want %q", tt.name, got, tt.event)
			}
		}

		f.network("later", "red", "")
		f.wantEndpoints("unknown", "")
		f.network("lan", "blue", "")
		f.wantEndpoints("good", "none")
	})
}
