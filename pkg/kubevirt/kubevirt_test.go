package kubevirt

import (
	"fmt"
	"testing"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"sigs.k8s.io/yaml"
)

func instance(t *testing.T, text string) *Instance {
	t.Helper()
	var u unstructured.Unstructured
	if err := yaml.Unmarshal([]byte(text), &u.Object); err != nil {
		t.Fatal(err)
	}
	i, err := Decode[Instance](&u)
	if err != nil {
		t.Fatal(err)
	}
	return i
}

func TestInterfaceAt(t *testing.T) {
	i := instance(t, `
metadata: {annotations: {network.kubevirt.io/addresses: '{"red": ["192.0.2.7", "2001:db8::7"], "blue": [""]}'}}
spec:
  domain: {devices: {interfaces: [{name: blue, bridge: {}}, {name: default, masquerade: {}}, {name: red, bridge: {}}]}}
  networks: [{name: default, pod: {}}, {name: red, multus: {networkName: lan}}, {name: blue, multus: {networkName: lan}}]`)
	for podInterface, want := range map[string]string{
		"eth0":           "default true [] false",
		"podb1f51a511f1": "red false [192.0.2.7 2001:db8::7] false", // the names are from the tests of KubeVirt
		"pod16477688c0e": "blue false [] true",
		"net2":           "blue false [] true",
		"net3":           " false [] false",
	} {
		c, found := i.InterfaceAt(podInterface)
		addresses, err := i.Addresses(c)
		if got := fmt.Sprint(c.Name, " ", c.IsTranslated(), addresses, err != nil); got != want || found != (c.Name != "") {
			t.Errorf("%s: got %q, %v, want %q", podInterface, got, found, want)
		}
	}
}

func TestNode(t *testing.T) {
	for state, want := range map[string]string{
		`null`:            "a",
		`{targetNode: b}`: "a",
		`{targetNode: b, targetNodeDomainReadyTimestamp: "2026-01-01T00:00:00Z"}`: "b",
		`{targetNode: b, completed: true}`:                                        "b",
		`{targetNode: b, completed: true, failed: true}`:                          "a",
	} {
		if got := instance(t, "status: {nodeName: a, migrationState: "+state+"}").Status.Node(); got != want {
			t.Errorf("%s: got %q, want %q", state, got, want)
		}
	}
}

func TestParseOwner(t *testing.T) {
	for owner, want := range map[string]string{
		MachineOwner("ns", "db"):   "VirtualMachine ns db",
		ClaimOwner("ns", "db.lan"): "IPAMClaim ns db.lan",
		"ns/vm":                    "  ",
		"ns/vm/a/b":                "  ",
		"../vm/a":                  "  ",
		"ns/pod/a":                 "  ",
	} {
		kind, namespace, name := ParseOwner(owner)
		if got := fmt.Sprintf("%s %s %s", kind, namespace, name); got != want {
			t.Errorf("%s: got %q, want %q", owner, got, want)
		}
	}
}
