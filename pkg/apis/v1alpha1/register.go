package v1alpha1

import (
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
)

// Group is the API group, and the prefix of labels, annotations and finalizers.
const Group = "underlay-cni.github.io"

// GroupVersion of the objects of this package.
var GroupVersion = schema.GroupVersion{Group: Group, Version: "v1alpha1"}

// AddToScheme adds the types to a scheme, for a typed client such as that of controller-runtime. It never fails.
func AddToScheme(s *runtime.Scheme) error {
	s.AddKnownTypes(GroupVersion,
		&IPPool{}, &IPPoolList{},
		&IPBlock{}, &IPBlockList{},
		&Network{}, &NetworkList{},
		&NodeEndpoint{}, &NodeEndpointList{},
		&NodeState{}, &NodeStateList{},
		&BGPConfiguration{}, &BGPConfigurationList{},
		&ControllerSet{}, &ControllerSetList{},
		&ServiceAddressSet{}, &ServiceAddressSetList{},
	)
	metav1.AddToGroupVersion(s, GroupVersion)
	return nil
}
