package kube

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	appsv1 "k8s.io/api/apps/v1"
	coordinationv1 "k8s.io/api/coordination/v1"
	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	networkingv1 "k8s.io/api/networking/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	utilruntime "k8s.io/apimachinery/pkg/util/runtime"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/gentype"
	clienttesting "k8s.io/client-go/testing"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/addressset"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/controller"
	"github.com/underlay-cni/underlay/pkg/netconf"
)

// The handlers of client-go remember the time of the last error, which must not be that of another clock.
func init() { utilruntime.ErrorHandlers = utilruntime.ErrorHandlers[:1] }

// fake is a resource of client-go's fake, which cannot send a list as a watch.
type fake[T, L runtime.Object] struct{ resource[T, L] }

func (fake[T, L]) IsWatchListSemanticsUnSupported() bool { return true }

func newFake[T, L any, PT interface {
	*T
	runtime.Object
	metav1.Object
}, PL interface {
	*L
	runtime.Object
}](f *clienttesting.Fake, r schema.GroupVersionResource, kind, namespace string, items func(PL) *[]T) resource[PT, PL] {
	get := func(l PL) (all []PT) {
		for i := range *items(l) {
			all = append(all, &(*items(l))[i])
		}
		return all
	}
	set := func(l PL, all []PT) {
		for _, o := range all {
			*items(l) = append(*items(l), *o)
		}
	}
	return fake[PT, PL]{gentype.NewFakeClientWithList(f, namespace, r, r.GroupVersion().WithKind(kind),
		func() PT { return new(T) }, func() PL { return new(L) }, func(PL, PL) {}, get, set)}
}

// fixture is a controller with a fake datastore and a fake API server.
type fixture struct {
	*testing.T
	*Client
	api   *clienttesting.Fake
	store datastore.Client
	sets  *AddressSets
}

// run runs a test with a clock of its own.
func run(t *testing.T, test func(f *fixture)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		scheme := runtime.NewScheme()
		f := &fixture{T: t, api: &clienttesting.Fake{}, store: datastore.Client{Backend: datastoretest.NewFake()}}
		f.must(nil, errors.Join(appsv1.AddToScheme(scheme), corev1.AddToScheme(scheme), coordinationv1.AddToScheme(scheme),
			discoveryv1.AddToScheme(scheme), networkingv1.AddToScheme(scheme), nad.AddToScheme(scheme)))
		tracker := clienttesting.NewObjectTracker(scheme, serializer.NewCodecFactory(scheme).UniversalDecoder())
		f.api.AddReactor("*", "*", clienttesting.ObjectReaction(tracker))
		f.api.AddWatchReactor("*", func(a clienttesting.Action) (bool, watch.Interface, error) {
			w, err := tracker.Watch(a.GetResource(), a.GetNamespace())
			if err != nil {
				return true, nil, err
			}
			selector := a.(clienttesting.WatchAction).GetWatchRestrictions().Labels
			if selector.Empty() {
				return true, w, nil
			}
			return true, watch.Filter(w, func(e watch.Event) (watch.Event, bool) {
				return e, selector.Matches(labels.Set(e.Object.(metav1.Object).GetLabels()))
			}), nil
		})
		core := corev1.SchemeGroupVersion.WithResource
		f.Client = &Client{
			nodes:      newFake(f.api, core("nodes"), "Node", "", func(l *corev1.NodeList) *[]corev1.Node { return &l.Items }),
			namespaces: newFake(f.api, core("namespaces"), "Namespace", "", func(l *corev1.NamespaceList) *[]corev1.Namespace { return &l.Items }),
			services:   newFake(f.api, core("services"), "Service", "", func(l *corev1.ServiceList) *[]corev1.Service { return &l.Items }),
			serviceCIDRs: newFake(f.api, networkingv1.SchemeGroupVersion.WithResource("servicecidrs"), "ServiceCIDR", "",
				func(l *networkingv1.ServiceCIDRList) *[]networkingv1.ServiceCIDR { return &l.Items }),
			kubeletLeases: newFake(f.api, coordinationv1.SchemeGroupVersion.WithResource("leases"), "Lease", corev1.NamespaceNodeLease,
				func(l *coordinationv1.LeaseList) *[]coordinationv1.Lease { return &l.Items }),
			statefulSets: func(namespace string) resource[*appsv1.StatefulSet, *appsv1.StatefulSetList] {
				return newFake(f.api, appsv1.SchemeGroupVersion.WithResource("statefulsets"), "StatefulSet", namespace,
					func(l *appsv1.StatefulSetList) *[]appsv1.StatefulSet { return &l.Items })
			},
			podsOf: func(namespace string) resource[*corev1.Pod, *corev1.PodList] {
				return newFake(f.api, core("pods"), "Pod", namespace, func(l *corev1.PodList) *[]corev1.Pod { return &l.Items })
			},
			endpointSlices: func(namespace string) resource[*discoveryv1.EndpointSlice, *discoveryv1.EndpointSliceList] {
				return newFake(f.api, discoveryv1.SchemeGroupVersion.WithResource("endpointslices"), "EndpointSlice", namespace,
					func(l *discoveryv1.EndpointSliceList) *[]discoveryv1.EndpointSlice { return &l.Items })
			},
			events: func(namespace string) resource[*corev1.Event, *corev1.EventList] {
				return newFake(f.api, core("events"), "Event", namespace, func(l *corev1.EventList) *[]corev1.Event { return &l.Items })
			},
			definitions: func(namespace string) resource[*definition, *definitionList] {
				return newFake(f.api, nad.SchemeGroupVersion.WithResource("network-attachment-definitions"), "NetworkAttachmentDefinition", namespace,
					func(l *definitionList) *[]definition { return &l.Items })
			},
		}
		f.sets = &AddressSets{Index: addressset.NewIndex(nil), pods: new(podPages)}
		f.must(nil, f.store.SetEpoch(t.Context(), "n1", 1))
		test(f)
	})
}

func (f *fixture) must(_ any, err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

// start starts a controller, which ends with the test at the latest.
func (f *fixture) start() (stop func()) {
	log := slog.New(slog.NewTextHandler(f.Output(), nil))
	nodes := NewNodes(f.Client, f.store.Backend, log)
	c := controller.New(controller.Config{Backend: f.store.Backend, Log: log, Kubernetes: New(f.Client, nodes, f.sets, log)})
	ctx, cancel := context.WithCancel(f.Context())
	var running sync.WaitGroup
	running.Go(func() { nodes.Run(ctx) })
	running.Go(func() { _ = c.Run(ctx, "test", func() time.Duration { return time.Second }) })
	stop = func() { cancel(); running.Wait(); time.Sleep(time.Minute) } // the recorder ends a moment later
	f.Cleanup(stop)
	return stop
}

// network writes a network for the namespaces of a team, which works on one node.
func (f *fixture) network(name, team, more string) {
	f.Helper()
	spec := "type: Macvlan, macvlan: {parent: eth1}" + more
	if team != "" {
		spec += ", namespaceSelector: {matchLabels: {team: " + team + "}}"
	}
	datastoretest.Put(f.T, f.store, datastore.NetworkKind, name, spec)
	o, err := f.store.Backend.Get(f.Context(), datastore.NetworkKind, name)
	f.must(nil, err)
	s, err := f.store.NodeState(f.Context(), "n1")
	f.must(nil, err)
	s.Status.Networks = append(s.Status.Networks, v1alpha1.NodeNetwork{Name: v1alpha1.Name(name), ObservedGeneration: o.Generation, Ready: true})
	f.must(f.store.UpdateNodeStatus(f.Context(), s))
}

func namespace(name, team string) *corev1.Namespace {
	return &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: name, Labels: map[string]string{"team": team}}}
}

func (f *fixture) addNamespace(name, team string) {
	f.Helper()
	f.must(f.namespaces.Create(f.Context(), namespace(name, team), metav1.CreateOptions{}))
}

func (f *fixture) addDefinition(namespace, name, network string) {
	f.Helper()
	o := &definition{ObjectMeta: metav1.ObjectMeta{Namespace: namespace, Name: name, Labels: map[string]string{netconf.NetworkLabel: network}}}
	f.must(f.definitions(namespace).Create(f.Context(), o, metav1.CreateOptions{}))
}

// wantDefinitions waits, and checks which definitions exist. A star follows those that have a configuration.
func (f *fixture) wantDefinitions(want string) {
	f.Helper()
	time.Sleep(time.Minute)
	l, err := f.definitions("").List(f.Context(), metav1.ListOptions{})
	f.must(nil, err)
	var all []string
	for _, o := range l.Items {
		all = append(all, o.Namespace+"/"+o.Name+strings.Repeat("*", min(len(o.Spec.Config), 1)))
	}
	if slices.Sort(all); strings.Join(all, " ") != want {
		f.Errorf("definitions %q, want %q", all, want)
	}
}

func (f *fixture) wantReady(network, want string) {
	f.Helper()
	n, err := f.store.Network(f.Context(), network)
	got := ""
	for _, c := range n.Status.Conditions {
		got = c.Reason + ": " + c.Message
	}
	if !strings.HasPrefix(got, want) {
		f.Errorf("%s: %q, want %q: %v", network, got, want, err)
	}
}

// TestDefinitions: definitions follow networks and namespaces, and come back if users change them. No request is sent otherwise.
func TestDefinitions(t *testing.T) {
	run(t, func(f *fixture) {
		f.addNamespace("a", "red")
		f.addNamespace("b", "blue")
		f.network("lan", "red", "")
		f.network("primary", "", "")
		f.start()
		f.wantDefinitions("a/lan*")
		f.wantReady("lan", "Ready: ")
		f.api.ClearActions()
		if time.Sleep(24 * time.Hour); len(f.api.Actions()) > 0 {
			f.Errorf("an idle controller has sent %v", f.api.Actions())
		}

		f.addNamespace("c", "red")
		f.must(f.namespaces.Update(f.Context(), namespace("b", "red"), metav1.UpdateOptions{}))
		f.must(f.namespaces.Update(f.Context(), namespace("a", "blue"), metav1.UpdateOptions{}))
		f.wantDefinitions("b/lan* c/lan*")

		f.must(nil, f.definitions("b").Delete(f.Context(), "lan", metav1.DeleteOptions{}))
		edited, err := f.definitions("c").Get(f.Context(), "lan", metav1.GetOptions{})
		f.must(nil, err)
		edited.Spec.Config, edited.Annotations = "", map[string]string{"note": "mine"}
		f.must(f.definitions("c").Update(f.Context(), edited, metav1.UpdateOptions{}))
		f.wantDefinitions("b/lan* c/lan*")

		f.network("lan", "red", ", mtu: 1400")
		time.Sleep(time.Minute)
		if o, err := f.definitions("c").Get(f.Context(), "lan", metav1.GetOptions{}); err != nil || !strings.Contains(o.Spec.Config, "1400") || o.Annotations["note"] != "mine" {
			f.Errorf("%+v, %v", o, err)
		}
		f.must(nil, f.store.Delete(f.Context(), datastore.NetworkKind, "lan"))
		f.wantDefinitions("")
	})
}

// TestForeignDefinitions: the controller changes only what it has made, and keeps that of an invalid network.
func TestForeignDefinitions(t *testing.T) {
	run(t, func(f *fixture) {
		f.addNamespace("a", "red")
		f.addDefinition("a", "deleted", "deleted")
		f.addDefinition("a", "copy", "deleted")
		f.addDefinition("a", "newer", "newer")
		f.addDefinition("a", "taken", "")
		f.network("newer", "red", ", new: 1")
		f.network("taken", "red", "")
		f.start()
		f.wantDefinitions("a/copy a/newer a/taken")
		f.wantReady("taken", "DefinitionFailed: NetworkAttachmentDefinition a/taken: exists already")
		events, err := f.events("default").List(f.Context(), metav1.ListOptions{})
		f.must(nil, err)
		if !slices.ContainsFunc(events.Items, func(e corev1.Event) bool {
			return fmt.Sprint(e.Type, " ", e.InvolvedObject.Kind, " ", e.InvolvedObject.Name, " ", e.Reason) == "Warning Network taken DefinitionFailed"
		}) {
			f.Errorf("events %+v", events.Items)
		}
		f.must(nil, f.definitions("a").Delete(f.Context(), "taken", metav1.DeleteOptions{}))
		f.wantDefinitions("a/copy a/newer a/taken*")
		f.wantReady("taken", "Ready: ")
	})
}

// TestDefinitionErrors: a missing resource, and a namespace that refuses a definition, are in the status until they pass.
func TestDefinitionErrors(t *testing.T) {
	run(t, func(f *fixture) {
		var installed, allowed atomic.Bool
		f.api.PrependReactor("*", "network-attachment-definitions", func(a clienttesting.Action) (bool, runtime.Object, error) {
			if !installed.Load() {
				return true, nil, apierrors.NewNotFound(a.GetResource().GroupResource(), "")
			}
			return a.GetNamespace() == "a" && !allowed.Load(), nil, errors.New("a quota")
		})
		f.addNamespace("a", "red")
		f.addNamespace("b", "red")
		f.network("lan", "red", "")
		f.network("primary", "", "")
		f.start()
		time.Sleep(time.Minute)
		f.wantReady("lan", "DefinitionFailed: failed to list *v1.NetworkAttachmentDefinition")
		f.wantReady("primary", "Ready: ")
		installed.Store(true)
		time.Sleep(time.Minute)
		f.wantDefinitions("b/lan*")
		f.wantReady("lan", "Ready: NetworkAttachmentDefinition a/lan: a quota")
		allowed.Store(true)
		f.wantDefinitions("a/lan* b/lan*")
	})
}
