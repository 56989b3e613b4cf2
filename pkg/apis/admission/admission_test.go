package admission

import (
	"slices"
	"testing"

	"k8s.io/apiextensions-apiserver/pkg/apis/apiextensions"
	apiextensionsv1 "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	"k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/validation"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// TestDefinitions: the API server accepts the definitions, whose rules have to compile and stay within its budget of cost.
// The objects that they refuse are in e2e/api.
func TestDefinitions(t *testing.T) {
	t.Parallel()
	missing := datastore.Kinds()
	for _, d := range Definitions() {
		missing = slices.DeleteFunc(missing, func(k datastore.Kind) bool {
			return d.Spec.Names.Kind == string(k) && d.Spec.Names.Plural == k.Resource()
		})
		apiextensionsv1.SetDefaults_CustomResourceDefinition(&d)
		var internal apiextensions.CustomResourceDefinition
		if err := apiextensionsv1.Convert_v1_CustomResourceDefinition_To_apiextensions_CustomResourceDefinition(&d, &internal, nil); err != nil {
			t.Fatal(err)
		}
		for _, err := range validation.ValidateCustomResourceDefinition(t.Context(), &internal) {
			t.Errorf("%s: %v", d.Name, err)
		}
	}
	if len(missing) > 0 {
		t.Errorf("%q have no definition", missing)
	}
}
