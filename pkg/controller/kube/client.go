package kube

import (
	"context"
	"errors"
	"fmt"

	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	appsv1 "k8s.io/api/apps/v1"
	coordinationv1 "k8s.io/api/coordination/v1"
	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/gentype"
	"k8s.io/client-go/metadata"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
)

// resource is a typed client of objects T, whose list is L.
type resource[T, L runtime.Object] interface {
	Get(context.Context, string, metav1.GetOptions) (T, error)
	List(context.Context, metav1.ListOptions) (L, error)
	Watch(context.Context, metav1.ListOptions) (watch.Interface, error)
	Create(context.Context, T, metav1.CreateOptions) (T, error)
	Update(context.Context, T, metav1.UpdateOptions) (T, error)
	Patch(context.Context, string, types.PatchType, []byte, metav1.PatchOptions, ...string) (T, error)
	Delete(context.Context, string, metav1.DeleteOptions) error
}

type (
	definition     = nad.NetworkAttachmentDefinition
	definitionList = nad.NetworkAttachmentDefinitionList
)

// Client has typed clients of the resources that the controller uses. The clientset of client-go would link the clients of all.
type Client struct {
	pods          resource[*corev1.Pod, *corev1.PodList]
	nodes         resource[*corev1.Node, *corev1.NodeList]
	namespaces    resource[*corev1.Namespace, *corev1.NamespaceList]
	services      resource[*corev1.Service, *corev1.ServiceList]
	serviceCIDRs  resource[*networkingv1.ServiceCIDR, *networkingv1.ServiceCIDRList]
	kubeletLeases resource[*coordinationv1.Lease, *coordinationv1.LeaseList]
	events        func(namespace string) resource[*corev1.Event, *corev1.EventList]
	definitions   func(namespace string) resource[*definition, *definitionList]
	statefulSets  func(namespace string) resource[*appsv1.StatefulSet, *appsv1.StatefulSetList]
	// podsOf and endpointSlices are for Services on secondary networks.
	podsOf         func(namespace string) resource[*corev1.Pod, *corev1.PodList]
	endpointSlices func(namespace string) resource[*discoveryv1.EndpointSlice, *discoveryv1.EndpointSliceList]
	// dynamic and metadata are for package kubepolicy.
	dynamic  dynamic.Interface
	metadata metadata.Interface
}

// NewClient returns a Client, which connects at the first request.
func NewClient(conf *rest.Config) (*Client, error) {
	scheme := runtime.NewScheme()
	err := errors.Join(appsv1.AddToScheme(scheme), corev1.AddToScheme(scheme), coordinationv1.AddToScheme(scheme),
		discoveryv1.AddToScheme(scheme), networkingv1.AddToScheme(scheme), nad.AddToScheme(scheme))
	group := func(path string, version schema.GroupVersion) rest.Interface {
		c := rest.CopyConfig(conf)
		c.APIPath, c.GroupVersion, c.NegotiatedSerializer = path, &version, serializer.NewCodecFactory(scheme).WithoutConversion()
		client, clientErr := rest.RESTClientFor(c)
		err = errors.Join(err, clientErr)
		return client
	}
	core, npwg := group("/api", corev1.SchemeGroupVersion), group("/apis", nad.SchemeGroupVersion)
	networking, coordination := group("/apis", networkingv1.SchemeGroupVersion), group("/apis", coordinationv1.SchemeGroupVersion)
	apps, discovery := group("/apis", appsv1.SchemeGroupVersion), group("/apis", discoveryv1.SchemeGroupVersion)
	objects, objectsErr := dynamic.NewForConfig(conf)
	meta, metaErr := metadata.NewForConfig(conf)
	if err := errors.Join(err, objectsErr, metaErr); err != nil {
		return nil, fmt.Errorf("kubernetes: %w", err)
	}
	codec := runtime.NewParameterCodec(scheme)
	podsOf := func(namespace string) resource[*corev1.Pod, *corev1.PodList] {
		return gentype.NewClientWithList("pods", core, codec, namespace, empty[corev1.Pod], empty[corev1.PodList], gentype.PrefersProtobuf[*corev1.Pod]())
	}
	return &Client{
		dynamic: objects, metadata: meta,
		// The watches of pods and Nodes have most of the bytes that the controller reads.
		pods: podsOf(metav1.NamespaceAll), podsOf: podsOf,
		nodes: gentype.NewClientWithList("nodes", core, codec, "", empty[corev1.Node], empty[corev1.NodeList],
			gentype.PrefersProtobuf[*corev1.Node]()),
		namespaces: gentype.NewClientWithList("namespaces", core, codec, "", empty[corev1.Namespace], empty[corev1.NamespaceList]),
		services: gentype.NewClientWithList("services", core, codec, "", empty[corev1.Service], empty[corev1.ServiceList],
			gentype.PrefersProtobuf[*corev1.Service]()),
		serviceCIDRs: gentype.NewClientWithList("servicecidrs", networking, codec, "", empty[networkingv1.ServiceCIDR], empty[networkingv1.ServiceCIDRList]),
		kubeletLeases: gentype.NewClientWithList("leases", coordination, codec, corev1.NamespaceNodeLease,
			empty[coordinationv1.Lease], empty[coordinationv1.LeaseList]),
		statefulSets: func(namespace string) resource[*appsv1.StatefulSet, *appsv1.StatefulSetList] {
			return gentype.NewClientWithList("statefulsets", apps, codec, namespace, empty[appsv1.StatefulSet], empty[appsv1.StatefulSetList],
				gentype.PrefersProtobuf[*appsv1.StatefulSet]())
		},
		endpointSlices: func(namespace string) resource[*discoveryv1.EndpointSlice, *discoveryv1.EndpointSliceList] {
			return gentype.NewClientWithList("endpointslices", discovery, codec, namespace, empty[discoveryv1.EndpointSlice], empty[discoveryv1.EndpointSliceList],
				gentype.PrefersProtobuf[*discoveryv1.EndpointSlice]())
		},
		events: func(namespace string) resource[*corev1.Event, *corev1.EventList] {
			return gentype.NewClientWithList("events", core, codec, namespace, empty[corev1.Event], empty[corev1.EventList])
		},
		definitions: func(namespace string) resource[*definition, *definitionList] {
			return gentype.NewClientWithList("network-attachment-definitions", npwg, codec, namespace, empty[definition], empty[definitionList])
		},
	}, nil
}

func empty[T any]() *T { return new(T) }

// object is a pointer to a type of the API.
type object interface {
	cache.Object
	runtime.Object
}

// newInformer returns an informer that never resyncs.
func newInformer[T object, L runtime.Object](r resource[T, L], example T) cache.TypedSharedIndexInformer[T] {
	return newSelectingInformer(r, example, "")
}

// newSelectingInformer is newInformer for the objects that match a label selector.
func newSelectingInformer[T object, L runtime.Object](r resource[T, L], example T, selector string) cache.TypedSharedIndexInformer[T] {
	return cache.NewTypedSharedIndexInformer[T](cache.NewSharedIndexInformer(cache.ToListWatcherWithWatchListSemantics(&cache.ListWatch{
		ListWithContextFunc: func(ctx context.Context, o metav1.ListOptions) (runtime.Object, error) {
			o.LabelSelector = selector
			return r.List(ctx, o)
		},
		WatchFuncWithContext: func(ctx context.Context, o metav1.ListOptions) (watch.Interface, error) {
			o.LabelSelector = selector
			return r.Watch(ctx, o)
		},
	}, r), example, 0, cache.Indexers{}))
}

// must panics on an error of an informer that does not run yet. These have none.
func must(err error) {
	if err != nil {
		panic(err)
	}
}

// eventSink implements record.EventSink.
type eventSink struct {
	ctx    context.Context
	client *Client
}

func (s eventSink) Create(e *corev1.Event) (*corev1.Event, error) {
	return s.client.events(e.Namespace).Create(s.ctx, e, metav1.CreateOptions{})
}

func (s eventSink) Update(e *corev1.Event) (*corev1.Event, error) {
	return s.client.events(e.Namespace).Update(s.ctx, e, metav1.UpdateOptions{})
}

func (s eventSink) Patch(e *corev1.Event, patch []byte) (*corev1.Event, error) {
	return s.client.events(e.Namespace).Patch(s.ctx, e.Name, types.StrategicMergePatchType, patch, metav1.PatchOptions{})
}
