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
	files := map[string][]byte{
		"pkg/guard/bpf_bpfel.o": nil, "pkg/guard/bpf_bpfel.go": nil,
		"pkg/agent/enforcer/fence_bpfel.o": nil, "pkg/agent/enforcer/fence_bpfel.go": nil,
	}
	path := func(name string) string { return filepath.Join("../..", name) }
	for name := range files {
		text, err := os.ReadFile(path(name))
		if err != nil {
			t.Fatal(err)
		}
		files[name] = text
	}
	generate := exec.Command("go", "generate", "./pkg/guard", "./pkg/agent/enforcer")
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
