package bgpconfig

import (
	"slices"
	"testing"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
)

// TestSelectBGP: the first BGPConfiguration by name that selects the node applies, whatever others are invalid.
func TestSelectBGP(t *testing.T) {
	t.Parallel()
	var all []any
	for name, spec := range map[string]map[string]any{
		"b-rest":  {"localASN": int64(3)},
		"a-rack0": {"localASN": int64(0), "nodeSelector": map[string]any{"matchLabels": map[string]any{"rack": "rack 0"}}},
		"a-rack1": {"localASN": int64(1), "nodeSelector": map[string]any{"matchLabels": map[string]any{"rack": "1"}}},
		"a-rack2": {"localASN": int64(2), "nodeSelector": map[string]any{"matchExpressions": []any{map[string]any{"key": "rack", "operator": "In", "values": []any{"1", "2"}}}}},
	} {
		all = append(all, &unstructured.Unstructured{Object: map[string]any{"metadata": map[string]any{"name": name}, "spec": spec}})
	}
	var rejected []string
	reject := func(u *unstructured.Unstructured, _ error) { rejected = append(rejected, u.GetName()) }
	for rack, want := range map[string]string{"1": `{"localASN":1}`, "2": `{"localASN":2}`, "3": `{"localASN":3}`} {
		rejected = nil
		if _, got := selectBGP(all, map[string]string{"rack": rack}, reject); string(got) != want || !slices.Equal(rejected, []string{"a-rack0"}) {
			t.Errorf("rack %s: %s, rejected %s; want %s, and a-rack0 rejected", rack, got, rejected, want)
		}
	}
	if selected, got := selectBGP(all[:0], nil, reject); selected != nil || got != nil {
		t.Errorf("without objects: %v, %s", selected, got)
	}
}
