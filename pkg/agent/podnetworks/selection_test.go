package podnetworks

import (
	"testing"

	"github.com/google/go-cmp/cmp"
)

// TestConfList: a configuration without cniVersion remains without it. Null is not a version.
func TestConfList(t *testing.T) {
	t.Parallel()
	for config, want := range map[string]string{
		`{"type": "macvlan"}`:                        `{"name":"lan","plugins":[{"type":"macvlan"}]}`,
		`{"cniVersion": "0.3.1", "type": "macvlan"}`: `{"cniVersion":"0.3.1","name":"lan","plugins":[{"cniVersion":"0.3.1","type":"macvlan"}]}`,
		`{"plugins": [{"type": "macvlan"}]}`:         `{"name":"lan","plugins":[{"type":"macvlan"}]}`,
	} {
		got, err := confList(config, "lan", nil)
		if diff := cmp.Diff(want, string(got)); err != nil || diff != "" {
			t.Errorf("%s: %v (-want +got):\n%s", config, err, diff)
		}
	}
}

// TestParseSelections: an error in the annotation names its key.
func TestParseSelections(t *testing.T) {
	t.Parallel()
	const want = "ips: has a string where a list is needed"
	if _, err := parseSelections(`[{"name": "lan", "ips": "192.0.2.7"}]`, "default"); err == nil || err.Error() != want {
		t.Errorf("%v, want %s", err, want)
	}
}

// TestNullConfig: a NetworkAttachmentDefinition with the configuration null fails the ADD, and not the agent.
func TestNullConfig(t *testing.T) {
	t.Parallel()
	if got, err := confList("null", "lan", &map[string]any{"ips": nil}); err == nil {
		t.Errorf("got %s, want an error", got)
	}
}
