package enforcer

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	utilerrors "k8s.io/apimachinery/pkg/util/errors"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/apimachinery/pkg/util/validation/field"
	yamlutil "k8s.io/apimachinery/pkg/util/yaml"
	strictjson "sigs.k8s.io/json"
	cnp "sigs.k8s.io/network-policy-api/apis/v1beta1"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/pkg/agent/policy"
)

// policyKinds are the kinds of policies. They have the same specification.
var policyKinds = []metav1.TypeMeta{
	{APIVersion: "networking.k8s.io/v1", Kind: "NetworkPolicy"},
	{APIVersion: "k8s.cni.cncf.io/v1beta1", Kind: "MultiNetworkPolicy"},
}

// clusterKinds are the versions of ClusterNetworkPolicy. They have the same specification.
var clusterKinds = []metav1.TypeMeta{
	{APIVersion: cnp.GroupName + "/v1beta1", Kind: policy.ClusterKind},
	{APIVersion: cnp.GroupName + "/v1alpha2", Kind: policy.ClusterKind},
}

// manifest is a policy of a file.
type manifest struct {
	policy policy.Object
	// document is the number of its document in the file, from 1.
	document int
	// problem is what is wrong with the policy, which allows nothing then.
	problem error
}

// parse returns the policies of a file. It returns an error if it is not clear which containers one of them selects.
func parse(text []byte) (all []manifest, err error) {
	if len(bytes.TrimSpace(text)) == 0 { // perhaps because the disk is full
		return nil, errors.New("is empty; to remove its policies, delete it")
	}
	documents := yamlutil.NewYAMLReader(bufio.NewReader(bytes.NewReader(text)))
	for n := 1; ; n++ {
		document, err := documents.Read()
		if errors.Is(err, io.EOF) {
			return all, nil
		}
		var found []manifest
		if err == nil {
			found, err = parseDocument(document)
		}
		if err != nil {
			return nil, fmt.Errorf("document %d: %w", n, err)
		}
		for _, m := range found {
			m.document = n
			all = append(all, m)
		}
	}
}

// parseDocument returns the policies of a document. It has none if it has only comments.
func parseDocument(document []byte) ([]manifest, error) {
	// The YAML parser ignores what follows a JSON object, such as the next one in the output of jq.
	if stream := json.NewDecoder(bytes.NewReader(document)); stream.Decode(new(json.RawMessage)) == nil {
		first, rest := document[:stream.InputOffset()], bytes.TrimSpace(document[stream.InputOffset():])
		if bytes.HasPrefix(rest, []byte("{")) {
			found, firstErr := parseDocument(first)
			more, restErr := parseDocument(rest)
			return append(found, more...), cmp.Or(firstErr, restErr)
		}
	}
	text, err := yaml.YAMLToJSONStrict(document)
	if err != nil || string(text) == "null" {
		return nil, err
	}
	return parseObject(text, metav1.TypeMeta{})
}

// parseObject reads a policy, or a list of them as kubectl and the API server print it. implied is the kind of an object that has none.
func parseObject(text []byte, implied metav1.TypeMeta) (all []manifest, err error) {
	var list struct {
		metav1.TypeMeta `json:",inline"`
		Metadata        metav1.ListMeta   `json:"metadata"`
		Items           []json.RawMessage `json:"items"`
	}
	err = decode(text, "", &list)
	kind, isList := strings.CutSuffix(list.Kind, "List")
	if kind := cmp.Or(list.TypeMeta, implied); !isList && slices.Contains(clusterKinds, kind) {
		p, err := parseClusterPolicy(text)
		return []manifest{{policy: p}}, err
	}
	if !isList {
		var m manifest
		m.policy, m.problem, err = parsePolicy(text, implied)
		return []manifest{m}, err
	}
	if err != nil {
		return nil, err
	}
	for i, item := range list.Items {
		found, err := parseObject(item, metav1.TypeMeta{APIVersion: list.APIVersion, Kind: kind})
		if err != nil {
			return nil, fmt.Errorf("items[%d]: %w", i, err)
		}
		all = append(all, found...)
	}
	return all, nil
}

// parsePolicy returns an error if it is not clear which containers the policy selects.
func parsePolicy(text []byte, implied metav1.TypeMeta) (p *networkingv1.NetworkPolicy, problem, err error) {
	var head struct {
		APIVersion string                     `json:"apiVersion"`
		Kind       string                     `json:"kind"`
		Metadata   metav1.ObjectMeta          `json:"metadata"`
		Spec       map[string]json.RawMessage `json:"spec"`
	}
	if err := decode(text, "", &head); err != nil {
		return nil, nil, err
	}
	if kind := cmp.Or(metav1.TypeMeta{APIVersion: head.APIVersion, Kind: head.Kind}, implied); !slices.Contains(policyKinds, kind) {
		return nil, nil, fmt.Errorf("apiVersion is %q and kind %q, want %q and %q, or %q and %q, or %q and %q", head.APIVersion, head.Kind,
			policyKinds[0].APIVersion, policyKinds[0].Kind, policyKinds[1].APIVersion, policyKinds[1].Kind, clusterKinds[0].APIVersion, clusterKinds[0].Kind)
	}
	if head.Metadata.Namespace == "" {
		head.Metadata.Namespace = metav1.NamespaceDefault
	}
	if err := checkNetworks(head.Metadata); err != nil {
		return nil, nil, err
	}
	var selector metav1.LabelSelector
	raw, hasSelector := head.Spec["podSelector"]
	if hasSelector {
		if err := decode(raw, "spec.podSelector.", &selector); err != nil {
			return nil, nil, err
		}
		if _, err := metav1.LabelSelectorAsSelector(&selector); err != nil {
			return nil, nil, fmt.Errorf("spec.podSelector: %w", err)
		}
	}
	p = new(networkingv1.NetworkPolicy)
	if problem = decode(text, "", p); problem == nil {
		p.ObjectMeta = head.Metadata
		problem = validate(p)
	}
	if problem == nil {
		return p, nil, nil
	}
	if !hasSelector {
		return nil, nil, problem // perhaps the selector is under another key
	}
	return &networkingv1.NetworkPolicy{ObjectMeta: head.Metadata, Spec: networkingv1.NetworkPolicySpec{
		PodSelector: selector, PolicyTypes: []networkingv1.PolicyType{networkingv1.PolicyTypeIngress, networkingv1.PolicyTypeEgress},
	}}, problem, nil
}

// parseClusterPolicy returns an error if the policy has unknown fields, or it is not clear which containers it selects. The compiler
// reports rules that cannot be enforced.
func parseClusterPolicy(text []byte) (*cnp.ClusterNetworkPolicy, error) {
	p := new(cnp.ClusterNetworkPolicy)
	if err := decode(text, "", p); err != nil {
		return nil, err
	}
	errs := policy.ValidateSubject(p)
	if p.Name == "" {
		errs = append(errs, field.Required(field.NewPath("metadata", "name"), "it decides among equal priorities"))
	}
	if p.Namespace != "" {
		errs = append(errs, field.Forbidden(field.NewPath("metadata", "namespace"), "spec.subject selects the namespaces"))
	}
	return p, cmp.Or[error](errs.ToAggregate(), checkNetworks(p.ObjectMeta))
}

func checkNetworks(m metav1.ObjectMeta) error {
	if names, ok := networksOf(m.Annotations); ok && (len(names) == 0 || slices.Contains(names, "")) {
		return fmt.Errorf("metadata.annotations[%s]: names no network; without the annotation, the policy applies to all", policy.ForAnnotation)
	}
	return nil
}

// decode decodes JSON without unknown fields. path is that of the text, with a dot at its end.
func decode(text []byte, path string, v any) error {
	unknown, err := strictjson.UnmarshalStrict(text, v)
	var wrong *json.UnmarshalTypeError
	if errors.As(err, &wrong) {
		return fmt.Errorf("%s: unexpected %s", cmp.Or(strings.TrimSuffix(path+wrong.Field, "."), "the document"), wrong.Value)
	}
	for _, e := range unknown {
		var at strictjson.FieldError
		if errors.As(e, &at) {
			at.SetFieldPath(path + at.FieldPath())
		}
	}
	return utilerrors.NewAggregate(append(unknown, err))
}

// validate returns the fields that are invalid.
func validate(p *networkingv1.NetworkPolicy) error {
	errs := policy.Validate(p)
	if p.Name == "" {
		errs = append(errs, field.Required(field.NewPath("metadata", "name"), "commands and events name the policy by it"))
	}
	named := func(path *field.Path, ports []networkingv1.NetworkPolicyPort) {
		for i, port := range ports {
			if port.Port != nil && port.Port.Type == intstr.String {
				errs = append(errs, field.Invalid(path.Child("ports").Index(i).Child("port"), port.Port.StrVal, "has to be a number: only pods of Kubernetes have names for ports"))
			}
		}
	}
	for i, r := range p.Spec.Ingress {
		named(field.NewPath("spec", "ingress").Index(i), r.Ports)
	}
	for i, r := range p.Spec.Egress {
		named(field.NewPath("spec", "egress").Index(i), r.Ports)
	}
	return errs.ToAggregate()
}

// ignoredRules returns the direction that has rules and is missing in policyTypes, and so stays open; "" if there is none.
func ignoredRules(o policy.Object) networkingv1.PolicyType {
	p, ok := o.(*networkingv1.NetworkPolicy)
	if !ok {
		return ""
	}
	switch s := p.Spec; {
	case len(s.PolicyTypes) == 0:
	case len(s.Ingress) > 0 && !slices.Contains(s.PolicyTypes, networkingv1.PolicyTypeIngress):
		return networkingv1.PolicyTypeIngress
	case len(s.Egress) > 0 && !slices.Contains(s.PolicyTypes, networkingv1.PolicyTypeEgress):
		return networkingv1.PolicyTypeEgress
	}
	return ""
}
