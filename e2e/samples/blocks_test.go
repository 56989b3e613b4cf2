package samples_test

import (
	"os"
	"strings"
	"testing"

	"github.com/google/cel-go/cel"
	"sigs.k8s.io/yaml"
)

// policyProgram compiles the variable sameMetadata and the validation of an admission policy of the manifest.
func policyProgram(t *testing.T, name string) cel.Program {
	t.Helper()
	text, err := os.ReadFile("../../conf/kubernetes/underlay.yaml")
	if err != nil {
		t.Fatal(err)
	}
	env, err := cel.NewEnv(cel.OptionalTypes(), cel.HomogeneousAggregateLiterals(),
		cel.Variable("object", cel.DynType), cel.Variable("oldObject", cel.DynType), cel.Variable("variables.node", cel.StringType))
	if err != nil {
		t.Fatal(err)
	}
	for document := range strings.SplitSeq(string(text), "\n---\n") {
		var p struct {
			Kind     string
			Metadata struct{ Name string }
			Spec     struct{ Variables, Validations []struct{ Expression string } }
		}
		if yaml.Unmarshal([]byte(document), &p) != nil || p.Kind != "ValidatingAdmissionPolicy" || p.Metadata.Name != name {
			continue
		}
		ast, issues := env.Compile(strings.ReplaceAll(p.Spec.Validations[0].Expression, "variables.sameMetadata", "("+p.Spec.Variables[1].Expression+")"))
		if issues.Err() != nil {
			t.Fatal(issues.Err())
		}
		program, err := env.Program(ast)
		if err != nil {
			t.Fatal(err)
		}
		return program
	}
	t.Fatalf("the manifest has no policy %s", name)
	return nil
}

// TestBlockPolicy evaluates the admission policy of IPBlocks for writes of the agent of node "me".
func TestBlockPolicy(t *testing.T) {
	program := policyProgram(t, "underlay-blocks")
	const vm = ", owner: ns/vm/a, reservation: {interface: net1, instance: one}"
	object := func(spec string) (o any) {
		if spec == "" {
			return nil
		}
		if err := yaml.Unmarshal([]byte("{metadata: {name: b}, spec: {pool: lan, "+spec+"}}"), &o); err != nil {
			t.Fatal(err)
		}
		return o
	}
	for _, tt := range []struct {
		name, old, next string // "" for no object
		allowed         bool
	}{
		{"claim", "", "node: me", true},
		{"release", "node: me", "", true},
		{"claim for another node", "", "node: a", false},
		{"ask for the release", "node: a", "node: a, releaseRequestedAt: now", true},
		{"take a block", "node: a", "node: me", false},
		{"take the block of a machine", "node: a" + vm, "node: me" + vm, false},
		{"make a container a machine", "node: a, owner: ns/vm/a", "node: a, standby: me" + vm, false},
		{"join", "node: a" + vm, "node: a, standby: me" + vm, true},
		{"join with another MAC", "node: a" + vm, "node: a, standby: me, mac: m" + vm, false},
		{"join as the holder", "node: a" + vm, "node: me, standby: a" + vm, false},
		{"enter another node", "node: a" + vm, "node: a, standby: b" + vm, false},
		{"enter another node in an own block", "node: me" + vm, "node: me, standby: b" + vm, false},
		{"replace the standby", "node: a, standby: b" + vm, "node: a, standby: me" + vm, false},
		{"remove the standby", "node: a, standby: b" + vm, "node: a" + vm, false},
		{"leave", "node: a, standby: me" + vm, "node: a" + vm, true},
		{"object to a removal", "node: a, standby: me, standbyReleaseRequested: true" + vm, "node: a, standby: me" + vm, true},
		{"take over", "node: a, standby: me, ledger: l1" + vm, "node: me, standby: a, ledger: l2, inUse: true" + vm, true},
		{"take over without the source", "node: a, standby: me" + vm, "node: me" + vm, false},
		{"take over for another node", "node: a, standby: b" + vm, "node: b, standby: a" + vm, false},
		{"update as the holder", "node: me, standby: a" + vm, "node: me, standby: a, inUse: true" + vm, true},
		{"hand over", "node: me, standby: a" + vm, "node: a, owner: ns/vm/a, reservation: {interface: net1, instance: one, used: true}", true},
		{"hand over to a third node", "node: me, standby: a" + vm, "node: b" + vm, false},
		{"drop the standby", "node: me, standby: a" + vm, "node: me" + vm, false},
		{"delete under the standby", "node: me, standby: a" + vm, "", false},
		{"another instance under the standby", "node: me, standby: a" + vm, "node: me, standby: a" + strings.Replace(vm, "one", "two", 1), false},
		{"another owner under the standby", "node: me, standby: a" + vm, "node: me, standby: a" + strings.Replace(vm, "vm/a", "vm/b", 1), false},
	} {
		out, _, err := program.Eval(map[string]any{"variables.node": "me", "oldObject": object(tt.old), "object": object(tt.next)})
		if err != nil || out.Value() != tt.allowed {
			t.Errorf("%s: %v, %v; want %v", tt.name, out, err, tt.allowed)
		}
	}
}
