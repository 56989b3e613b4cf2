package repo

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

// TestGenerated: the committed eBPF programs are those of their sources.
func TestGenerated(t *testing.T) {
	wantGenerated(t, []string{"./pkg/guard", "./pkg/agent/enforcer"},
		"pkg/guard/bpf_bpfel.o", "pkg/guard/bpf_bpfel.go", "pkg/agent/enforcer/fence_bpfel.o", "pkg/agent/enforcer/fence_bpfel.go")
}

// TestGeneratedAPI: the committed resource definitions, DeepCopy and the reference are those of the Go types.
func TestGeneratedAPI(t *testing.T) {
	wantGenerated(t, []string{"./pkg/apis/..."}, "pkg/apis/v1alpha1/zz_generated.deepcopy.go", "pkg/apis/admission/crds.yaml",
		"conf/kubernetes/crds/underlay.yaml", "conf/kubernetes/chart/templates/crds.yaml", "conf/docs/reference/api.md")
}

// wantGenerated runs go generate for packages, and checks that it writes the files as they are committed.
func wantGenerated(t *testing.T, packages []string, names ...string) {
	t.Helper()
	files := make(map[string][]byte)
	path := func(name string) string { return filepath.Join("../..", name) }
	for _, name := range names {
		text, err := os.ReadFile(path(name))
		if err != nil {
			t.Fatal(err)
		}
		files[name] = text
	}
	generate := exec.Command("go", append([]string{"generate"}, packages...)...)
	generate.Dir = path("")
	if out, err := generate.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	for name, committed := range files {
		if text, err := os.ReadFile(path(name)); err != nil || !bytes.Equal(text, committed) {
			t.Errorf("%s is not that of its source; run: go generate ./pkg/...", name)
			_ = os.WriteFile(path(name), committed, 0o644)
		}
	}
}
