// Package v1alpha1 has the objects that describe the networks of a cluster. They are custom resources on Kubernetes,
// and are stored in etcd for plain hosts.
//
// +kubebuilder:object:generate=true
// +groupName=underlay-cni.github.io
package v1alpha1

// The types are the schema: the resource definitions, the validation of underlayctl and the reference are generated from
// them. This package imports nothing but apimachinery, so that other programs can use it.
//
//go:generate go tool controller-gen object paths=.
//go:generate sh -c "go tool controller-gen crd paths=. output:stdout > ../admission/crds.yaml"
//go:generate cp ../admission/crds.yaml ../../../conf/kubernetes/crds/underlay.yaml
//go:generate cp ../admission/crds.yaml ../../../conf/kubernetes/chart/templates/crds.yaml
//go:generate go tool crd-ref-docs --log-level=error --source-path=. --config=reference.yaml --renderer=markdown --output-path=../../../conf/docs/reference/api.md
