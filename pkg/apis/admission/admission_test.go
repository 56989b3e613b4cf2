package admission

import (
	"fmt"
	"slices"
	"strings"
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

// TestLargestPool: a pool with as many ranges and routes as the schema allows stays within the budget for running the rules.
func TestLargestPool(t *testing.T) {
	t.Parallel()
	const selector = `"vlan": 7, "nodeSelector": {"matchLabels": {"topology.kubernetes.io/zone": "rack"}}`
	var v4, v6, routes []string
	for i := range 512 {
		const text = `{"subnet": "%[1]s0/%[2]d", "start": "%[1]s100", "end": "%[1]s200", "gateway": "%[1]s254", ` + selector + `}`
		v4 = append(v4, fmt.Sprintf(text, fmt.Sprintf("172.%d.%d.", 100+i/256, i%256), 24))
		v6 = append(v6, fmt.Sprintf(text, fmt.Sprintf("2001:db80:1111:2222:3333:4444:%x:", 0x1000+i), 112))
	}
	for i := range 256 {
		routes = append(routes, fmt.Sprintf(`{"dst": "2001:db8:%x::/48", "gw": "fe80::1"}`, 0x1000+i))
	}
	o := datastore.Object{Kind: datastore.PoolKind, Meta: datastore.Meta{Name: "racks"}}
	o.Spec = fmt.Appendf(nil, `{"ipv4": {"ranges": [%s]}, "ipv6": {"ranges": [%s]}, "routes": [%s]}`,
		strings.Join(v4, ","), strings.Join(v6, ","), strings.Join(routes, ","))
	if _, err := Admit(o, &o); err != nil {
		t.Errorf("%.500s", err)
	}
}
