// Package admission does for objects in etcd what the API server of Kubernetes does for custom resources: it applies the
// defaults and the rules of the resource definitions, with the API server's own libraries. So there is one validation, that
// of the markers in package v1alpha1.
package admission

import (
	"context"
	_ "embed"
	"encoding/json"
	"fmt"
	"strings"

	"k8s.io/apiextensions-apiserver/pkg/apis/apiextensions"
	apiextensionsv1 "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	"k8s.io/apiextensions-apiserver/pkg/apiserver/schema"
	"k8s.io/apiextensions-apiserver/pkg/apiserver/schema/cel"
	"k8s.io/apiextensions-apiserver/pkg/apiserver/schema/defaulting"
	"k8s.io/apiextensions-apiserver/pkg/apiserver/schema/pruning"
	"k8s.io/apiextensions-apiserver/pkg/apiserver/validation"
	metavalidation "k8s.io/apimachinery/pkg/api/validation"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/util/validation/field"
	celconfig "k8s.io/apiserver/pkg/apis/cel"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

//go:embed crds.yaml
var manifest string

// Definitions returns the resource definitions, each with one version.
func Definitions() (all []apiextensionsv1.CustomResourceDefinition) {
	for _, document := range strings.Split("\n"+manifest, "\n---\n")[1:] {
		var d apiextensionsv1.CustomResourceDefinition
		if err := yaml.Unmarshal([]byte(document), &d); err != nil {
			panic(err) // the file is generated
		}
		all = append(all, d)
	}
	return all
}

// Admit implements datastore.Admit. The error names each field that is wrong or unknown.
func Admit(o datastore.Object, old *datastore.Object) (datastore.Object, error) {
	rules, structure, err := schemaOf(o.Kind)
	if err != nil {
		return o, err
	}
	now, err := unstructuredOf(o)
	if err != nil {
		return o, err
	}
	var before any
	if old != nil {
		if u, err := unstructuredOf(*old); err == nil { // an object that is not even JSON can be replaced
			defaulting.Default(u.Object, structure)
			before = u.Object
		}
	}
	errs := metavalidation.ValidateObjectMetaAccessor(now, false, metavalidation.NameIsDNSSubdomain, field.NewPath("metadata"))
	for _, path := range pruning.PruneWithOptions(now.Object, structure, true, schema.UnknownFieldPathOptions{TrackUnknownFieldPaths: true}) {
		errs = append(errs, field.Forbidden(field.NewPath(path), "unknown field"))
	}
	defaulting.PruneNonNullableNullsWithoutDefaults(now.Object, structure)
	defaulting.Default(now.Object, structure)
	errs = append(errs, validation.ValidateCustomResource(nil, now.Object, rules)...)
	if len(errs) == 0 { // the expressions rely on types and required fields
		errs, _ = cel.NewValidator(structure, true, celconfig.PerCallLimit).
			Validate(context.Background(), nil, structure, now.Object, before, celconfig.RuntimeCELCostBudget)
	}
	if len(errs) > 0 {
		return o, errs.ToAggregate()
	}
	o.Spec, err = json.Marshal(now.Object["spec"])
	return o, err
}

// schemaOf returns the schema of a kind, in the two forms that the libraries take.
func schemaOf(kind datastore.Kind) (validation.SchemaValidator, *schema.Structural, error) {
	for _, d := range Definitions() {
		if d.Spec.Names.Kind != string(kind) {
			continue
		}
		var props apiextensions.JSONSchemaProps
		err := apiextensionsv1.Convert_v1_JSONSchemaProps_To_apiextensions_JSONSchemaProps(d.Spec.Versions[0].Schema.OpenAPIV3Schema, &props, nil)
		if err != nil {
			return nil, nil, err
		}
		rules, _, err := validation.NewSchemaValidator(&props)
		if err != nil {
			return nil, nil, err
		}
		structure, err := schema.NewStructural(&props)
		return rules, structure, err
	}
	return nil, nil, fmt.Errorf("kind: %q is none of %q", kind, datastore.Kinds())
}

// unstructuredOf returns an object without its status, which users do not write.
func unstructuredOf(o datastore.Object) (*unstructured.Unstructured, error) {
	o.Status = nil
	text, err := json.Marshal(o.Document())
	if err != nil {
		return nil, err
	}
	u := new(unstructured.Unstructured)
	return u, u.UnmarshalJSON(text)
}
