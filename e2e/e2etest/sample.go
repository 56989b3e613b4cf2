package e2etest

import (
	"encoding/json"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/tailscale/hujson"
	"sigs.k8s.io/yaml"
)

// ReadSample returns the network configuration in a file of any supported format.
func ReadSample(t *testing.T, path string) string {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	switch filepath.Ext(path) {
	case ".conflist":
		return string(data)
	case ".jsonc":
		plain, err := hujson.Standardize(data)
		if err != nil {
			t.Fatal(err)
		}
		return string(plain)
	case ".yaml":
		var nad struct {
			Kind string
			Spec struct{ Config string }
		}
		if err := yaml.Unmarshal(data, &nad); err != nil || nad.Kind != "NetworkAttachmentDefinition" {
			t.Fatalf("kind %q, %v", nad.Kind, err)
		}
		// On Kubernetes, all plugins have a prefix.
		conf := strings.ReplaceAll(nad.Spec.Config, `"type": "underlay-`, `"type": "`)
		if conf == nad.Spec.Config {
			t.Error("the type has no prefix")
		}
		return conf
	}
	t.Fatalf("no test knows how to load %s", path)
	return ""
}

// JSONBlock matches a JSON code block in Markdown. The group is its content.
var JSONBlock = regexp.MustCompile("(?s)```json\n(.*?)```")

// WithKeys returns a configuration with more keys.
func WithKeys(t *testing.T, conf string, more Keys) string {
	t.Helper()
	var decoded Keys
	if err := json.Unmarshal([]byte(conf), &decoded); err != nil {
		t.Fatal(err)
	}
	maps.Copy(decoded, more)
	text, err := json.Marshal(decoded)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}
