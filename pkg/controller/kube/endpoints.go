package kube

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	corelisters "k8s.io/client-go/listers/core/v1"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/record"
	"k8s.io/client-go/util/workqueue"
	"k8s.io/endpointslice"
	sliceutil "k8s.io/endpointslice/util"
	"k8s.io/klog/v2"

	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/kubepolicy"
	"github.com/underlay-cni/underlay/pkg/netconf"
)

const (
	// networkAnnotation of a Service names a NetworkAttachmentDefinition, as with multus-service. selectorAnnotation selects the pods,
	// since spec.selector would make Kubernetes add their primary addresses.
	networkAnnotation  = "k8s.v1.cni.cncf.io/service-network"
	selectorAnnotation = v1alpha1.Group + "/selector"
	// sliceManager is the label managed-by of our EndpointSlices.
	sliceManager = "controller." + v1alpha1.Group
	// endpointsPerSlice is the default of Kubernetes.
	endpointsPerSlice = 100
	// byService is the index of our EndpointSlices, by namespace/name. byNetwork is that of Services, by the name of their definition.
	byService, byNetwork = "service", "network"
	// staleRetries is how often a sync waits for its own writes to reach the cache: 25 seconds in all. The cache never gets a slice that
	// was created and deleted while its watch was broken.
	staleRetries = 8
)

var errStale = errors.New("the cache of EndpointSlices is behind")

// endpoints writes the EndpointSlices of Services on secondary networks, with the reconciler of Kubernetes' own controller.
type endpoints struct {
	client      *Client
	log         *slog.Logger
	recorder    record.EventRecorder
	definitions *definitions
	nodes       cache.TypedSharedIndexInformer[*corev1.Node]
	services    cache.TypedSharedIndexInformer[*corev1.Service]
	slices      cache.TypedSharedIndexInformer[*discoveryv1.EndpointSlice]
	backends    *backends
	queue       workqueue.TypedRateLimitingInterface[cache.ObjectName]
	tracker     *sliceutil.EndpointSliceTracker
	reconciler  *endpointslice.Reconciler // from run on
	// reported has the version and the problem of each Service when its events were recorded.
	reported sync.Map
}

// problem is an event about a Service.
type problem struct {
	reason, message string
	// tolerated: the Service has endpoints all the same.
	tolerated bool
}

// newEndpoints takes informers that the caller runs.
func newEndpoints(client *Client, log *slog.Logger, recorder record.EventRecorder, d *definitions,
	nodes cache.TypedSharedIndexInformer[*corev1.Node], services cache.TypedSharedIndexInformer[*corev1.Service],
) *endpoints {
	e := &endpoints{client: client, log: log, recorder: recorder, definitions: d, nodes: nodes, services: services,
		slices:  newSelectingInformer(client.endpointSlices(metav1.NamespaceAll), &discoveryv1.EndpointSlice{}, discoveryv1.LabelManagedBy+"="+sliceManager),
		queue:   workqueue.NewTypedRateLimitingQueue(workqueue.NewTypedItemExponentialFailureRateLimiter[cache.ObjectName](100*time.Millisecond, 30*time.Second)),
		tracker: sliceutil.NewEndpointSliceTracker()}
	e.backends = newBackends(client, e.queue.Add)
	_, servicesErr := services.AddTypedEventHandler(cache.TypedFilteringResourceEventHandler[*corev1.Service]{
		FilterFunc: isSecondary,
		Handler: cache.TypedResourceEventHandlerFuncs[*corev1.Service]{
			AddFunc:    func(s *corev1.Service) { e.queue.Add(cache.MetaObjectToName(s)) },
			UpdateFunc: func(_, s *corev1.Service) { e.queue.Add(cache.MetaObjectToName(s)) },
			DeleteFunc: func(s cache.DeletedObject[*corev1.Service]) { e.queue.Add(s.GetObjectName()) },
		},
	})
	_, slicesErr := e.slices.AddTypedEventHandler(cache.TypedResourceEventHandlerFuncs[*discoveryv1.EndpointSlice]{
		AddFunc: func(s *discoveryv1.EndpointSlice) { e.queue.Add(serviceOf(s)) },
		UpdateFunc: func(old, s *discoveryv1.EndpointSlice) {
			e.queue.Add(serviceOf(old))
			e.queue.Add(serviceOf(s))
		},
		DeleteFunc: func(o cache.DeletedObject[*discoveryv1.EndpointSlice]) {
			if s := o.OptionalObj; s != nil {
				e.tracker.HandleDeletion(s)
				e.queue.Add(serviceOf(s))
			}
		},
	})
	must(errors.Join(servicesErr, slicesErr,
		e.slices.AddTypedIndexers(cache.TypedIndexers[*discoveryv1.EndpointSlice]{byService: func(s *discoveryv1.EndpointSlice) ([]string, error) {
			return []string{serviceOf(s).String()}, nil
		}}),
		services.AddTypedIndexers(cache.TypedIndexers[*corev1.Service]{byNetwork: func(s *corev1.Service) ([]string, error) {
			if !isSecondary(s) {
				return nil, nil
			}
			return []string{kubepolicy.DefaultNetwork(definitionOf(s))}, nil
		}})))
	d.synced = e.addServicesOf
	return e
}

func (e *endpoints) addServicesOf(network string) {
	all, _ := e.services.GetTypedIndexer().ByTypedIndex(byNetwork, network) // the index exists
	for _, s := range all {
		e.queue.Add(cache.MetaObjectToName(s))
	}
}

func (e *endpoints) addAll() {
	for _, network := range e.services.GetIndexer().ListIndexFuncValues(byNetwork) {
		e.addServicesOf(network)
	}
}

// isSecondary reports whether a Service asks for the addresses of a secondary network.
func isSecondary(s *corev1.Service) bool {
	return metav1.HasAnnotation(s.ObjectMeta, networkAnnotation) || metav1.HasAnnotation(s.ObjectMeta, selectorAnnotation)
}

// definitionOf returns namespace/name of the NetworkAttachmentDefinition of a Service.
func definitionOf(s *corev1.Service) string {
	return kubepolicy.DefinitionKey(strings.TrimSpace(s.Annotations[networkAnnotation]), s.Namespace)
}

func serviceOf(s *discoveryv1.EndpointSlice) cache.ObjectName {
	return cache.NewObjectName(s.Namespace, s.Labels[discoveryv1.LabelServiceName])
}

// run syncs Services until ctx ends. It writes nothing before it has read all that a Service depends on, so a new leader causes no gap.
func (e *endpoints) run(ctx context.Context) {
	var running sync.WaitGroup
	defer e.backends.running.Wait()
	defer running.Wait()
	defer e.queue.ShutDown()
	if !cache.WaitFor(ctx, "", e.services.HasSyncedChecker(), e.nodes.HasSyncedChecker()) {
		return
	}
	running.Go(func() { e.slices.RunWithContext(ctx) })
	if !cache.WaitForCacheSync(ctx.Done(), e.slices.HasSynced, e.definitions.isKnown) {
		return
	}
	// The informer of the Nodes outlives the term.
	handler, err := e.nodes.AddTypedEventHandler(cache.TypedFilteringResourceEventHandler[*corev1.Node]{FilterFunc: isTainted, Handler: onChange[*corev1.Node](e.addAll)})
	if err != nil { // it has ended with the process
		return
	}
	defer func() { _ = e.nodes.RemoveEventHandler(handler) }() // the handler is one of this informer
	e.reconciler = endpointslice.NewReconciler(sliceClientset{ctx: ctx, client: e.client}, corelisters.NewNodeLister(e.nodes.GetIndexer()),
		endpointsPerSlice, e.tracker, nil, e.recorder, sliceManager, endpointslice.WithPreferSameTrafficDistributionEnabled(true))
	for range workers {
		running.Go(func() {
			for e.work(ctx) {
			}
		})
	}
	<-ctx.Done()
}

// work syncs the next Service of the queue. It returns false at the end.
func (e *endpoints) work(ctx context.Context) bool {
	name, ended := e.queue.Get()
	if ended || ctx.Err() != nil {
		return false
	}
	defer e.queue.Done(name)
	err := e.sync(ctx, name)
	if err == nil {
		e.queue.Forget(name)
		return true
	}
	if !errors.Is(err, errStale) && ctx.Err() == nil {
		e.log.Warn("the EndpointSlices of a Service are not up to date", "service", name.String(), "err", err)
	}
	e.queue.AddRateLimited(name)
	return true
}

// sync writes the EndpointSlices of a Service. It deletes them if the Service is gone, is refused, or lacks the annotations.
func (e *endpoints) sync(ctx context.Context, name cache.ObjectName) error {
	existing, _ := e.slices.GetTypedIndexer().ByTypedIndex(byService, name.String()) // the index exists
	// A slice that is being deleted waits for a finalizer of another program.
	existing = slices.DeleteFunc(existing, func(s *discoveryv1.EndpointSlice) bool { return s.DeletionTimestamp != nil })
	o, found, _ := e.services.GetStore().GetByKey(name.String()) // a store in memory has no errors
	if !found || !isSecondary(o.(*corev1.Service)) {
		e.reported.Delete(name)
		return e.remove(ctx, name, existing)
	}
	s := o.(*corev1.Service)
	want, p := e.check(s)
	if p.reason != "" && !p.tolerated {
		return errors.Join(e.remove(ctx, name, existing), e.report(ctx, s, p))
	}
	pods, known := e.backends.of(ctx, s, want)
	if !known {
		return nil // the Service is added again then
	}
	// The blocks of a node that is out of service are released, also those of pods that tolerate the taint.
	pods = slices.DeleteFunc(pods, func(p *corev1.Pod) bool {
		node, found, _ := e.nodes.GetStore().GetByKey(p.Spec.NodeName)
		return found && isTainted(node.(*corev1.Node))
	})
	if e.tracker.StaleSlices(s, existing) {
		if e.queue.NumRequeues(name) < staleRetries {
			return errStale
		}
		e.tracker.DeleteService(name.Namespace, name.Name)
	}
	err := e.reconciler.Reconcile(klog.Background(), s, pods, existing, time.Time{})
	if err != nil && ctx.Err() == nil {
		e.warn(s, problem{reason: "FailedToUpdateEndpointSlices", message: err.Error()})
	}
	return errors.Join(err, e.report(ctx, s, p))
}

// remove deletes the EndpointSlices of a Service, and forgets its pods.
func (e *endpoints) remove(ctx context.Context, name cache.ObjectName, existing []*discoveryv1.EndpointSlice) (err error) {
	e.backends.forget(name)
	e.reconciler.DeleteService(name.Namespace, name.Name)
	e.tracker.DeleteService(name.Namespace, name.Name)
	for _, s := range existing {
		err = errors.Join(err, sliceWriter{ctx: ctx, api: e.client.endpointSlices(s.Namespace)}.Delete(ctx, s.Name, metav1.DeleteOptions{}))
	}
	return err
}

// check returns what a Service selects, and what is wrong with it.
func (e *endpoints) check(s *corev1.Service) (selection, problem) {
	refuse := func(reason, format string, args ...any) (selection, problem) {
		return selection{}, problem{reason: reason, message: fmt.Sprintf(format, args...)}
	}
	selector, err := labels.Parse(s.Annotations[selectorAnnotation])
	key := definitionOf(s)
	namespace, name, _ := strings.Cut(key, "/")
	o, found, _ := e.definitions.existing.GetStore().GetByKey(key)
	switch {
	case s.Spec.Type == corev1.ServiceTypeExternalName:
		return refuse("InvalidService", "a Service of type ExternalName has no endpoints; remove the annotation %s, or the type", networkAnnotation)
	case err != nil:
		return refuse("InvalidSelector", "annotation %s: %v", selectorAnnotation, err)
	case selector.Empty():
		return refuse("InvalidSelector", "annotation %s is missing or empty; select the pods there, such as app=web, and not in spec.selector", selectorAnnotation)
	case name == "":
		return refuse("NetworkNotFound", "annotation %s is missing or empty; name a network there", networkAnnotation)
	case !found && namespace == s.Namespace && e.definitions.excludes(name, namespace):
		return refuse("NetworkNotAllowed", "network %q is not allowed in the namespace %q; select the namespace in spec.namespaceSelector of the Network", name, namespace)
	case !found:
		return refuse("NetworkNotFound", "there is no NetworkAttachmentDefinition %q in the namespace %q; see: kubectl get network-attachment-definitions -n %[2]s",
			name, namespace)
	}
	d := o.(*definition)
	if err := (&kubepolicy.Definition{ObjectMeta: d.ObjectMeta, Generated: netconf.NetworkOf(d) != ""}).CheckUse(s.Namespace); err != nil {
		return refuse("NetworkNotAllowed", "%v", err)
	}
	if s.Spec.ClusterIP == corev1.ClusterIPNone {
		return selection{selector, key}, problem{}
	}
	return selection{selector, key}, checkClusterIP(d)
}

// checkClusterIP returns why kube-proxy cannot reach the pods of a network, if its configuration shows that.
func checkClusterIP(d *definition) problem {
	type plugin struct {
		Type, Mode                  string
		Guard, HostAccess, Services bool
	}
	var conf struct {
		plugin
		Plugins []plugin
	}
	_ = json.Unmarshal([]byte(d.Spec.Config), &conf) // other plugins may have other types for these keys
	const reason, headless = "ClusterIPUnreachable", "create the Service again with clusterIP: None"
	for _, p := range append(conf.Plugins, conf.plugin) {
		switch kind := strings.TrimPrefix(p.Type, "underlay-"); {
		case kind == "vxlan" && p.Mode == "segment":
			// The nodes would send the packets to whoever has the same addresses on their own networks.
			return problem{reason: reason, message: fmt.Sprintf("network %q is a segment, on which the nodes have no address, so the Service gets no endpoints; %s",
				d.Name, headless)}
		case (kind == "macvlan" || kind == "ipvlan") && !p.Guard && !p.HostAccess && !p.Services:
			return problem{reason: reason, tolerated: true, message: fmt.Sprintf(
				"a node does not reach its own pods on the %s network %q, unless a router is between them, so connections to the cluster IP may fail; "+
					"set guard or hostAccess in the Network, or %s", kind, d.Name, headless)}
		}
	}
	return problem{}
}

// report records the events of a Service, once for each version of it and each problem.
func (e *endpoints) report(ctx context.Context, s *corev1.Service, p problem) error {
	name, now := cache.MetaObjectToName(s), [2]any{s.ResourceVersion, p}
	if last, _ := e.reported.Load(name); last == now {
		return nil
	}
	primary, err := e.checkPrimary(ctx, s)
	if err != nil {
		return err
	}
	e.warn(s, p)
	e.warn(s, primary)
	e.reported.Store(name, now)
	return nil
}

// checkPrimary returns a problem if Kubernetes gives a Service the primary addresses of pods, too. Kubernetes keeps its EndpointSlices
// when spec.selector is removed, and no longer updates them.
func (e *endpoints) checkPrimary(ctx context.Context, s *corev1.Service) (problem, error) {
	const reason, again = "PrimaryAddresses", "; delete the Service, and create it again without spec.selector"
	if len(s.Spec.Selector) > 0 {
		return problem{reason: reason, message: "the Service has spec.selector, so Kubernetes adds the primary addresses of its pods" + again}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	left, err := e.client.endpointSlices(s.Namespace).List(ctx, metav1.ListOptions{ResourceVersion: "0",
		LabelSelector: labels.Set{discoveryv1.LabelServiceName: s.Name, discoveryv1.LabelManagedBy: "endpointslice-controller.k8s.io"}.String()})
	if err != nil || !slices.ContainsFunc(left.Items, func(slice discoveryv1.EndpointSlice) bool { return metav1.IsControlledBy(&slice, s) }) {
		return problem{}, err
	}
	return problem{reason: reason, message: "Kubernetes keeps the primary addresses from the time when the Service had spec.selector" + again}, nil
}

// warn records an event, unless the problem is zero. A message may quote an annotation of any length.
func (e *endpoints) warn(s *corev1.Service, p problem) {
	if p.reason != "" {
		e.recorder.Eventf(&corev1.ObjectReference{APIVersion: "v1", Kind: "Service", Namespace: s.Namespace, Name: s.Name, UID: s.UID},
			corev1.EventTypeWarning, p.reason, "%.1000s", p.message)
	}
}

// keepForEndpoints copies what endpoints and the reconciler read of a Service.
func keepForEndpoints(to, from *corev1.Service) {
	to.Labels, to.DeletionTimestamp = from.Labels, from.DeletionTimestamp
	to.Annotations = map[string]string{networkAnnotation: from.Annotations[networkAnnotation], selectorAnnotation: from.Annotations[selectorAnnotation]}
	s := &from.Spec
	to.Spec = corev1.ServiceSpec{Type: s.Type, ClusterIP: s.ClusterIP, IPFamilies: s.IPFamilies, Selector: s.Selector, Ports: s.Ports,
		PublishNotReadyAddresses: s.PublishNotReadyAddresses, TrafficDistribution: s.TrafficDistribution}
}
