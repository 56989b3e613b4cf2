package underlayctl

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestOtherFolder: containerd does not find plugins beside those of nerdctl's full bundle.
func TestOtherFolder(t *testing.T) {
	t.Parallel()
	bundle, standard := t.TempDir(), filepath.Join(t.TempDir(), "cni", "bin")
	path := standard + ":" + bundle
	if notes := otherFolder(path, standard, false); notes != nil {
		t.Errorf("without plugins: %q", notes)
	}
	if err := os.WriteFile(filepath.Join(bundle, "underlay"), nil, 0o755); err != nil {
		t.Fatal(err)
	}
	want := "mkdir -p " + filepath.Dir(standard) + " && ln -s " + bundle + " " + standard
	if notes := otherFolder(path, standard, false); len(notes) != 1 || !strings.HasSuffix(notes[0], want) {
		t.Errorf("got %q, want %q at the end", notes, want)
	}
	if err := os.Mkdir(filepath.Dir(standard), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.Mkdir(standard, 0o755); err != nil {
		t.Fatal(err)
	}
	if notes := otherFolder(path, standard, false); notes != nil {
		t.Errorf("with the folder: %q", notes)
	}
	want = "ln -s " + bundle + "/* " + standard
	if notes := otherFolder(path, standard, true); len(notes) != 1 || !strings.HasSuffix(notes[0], want) {
		t.Errorf("CRI-O: got %q, want %q at the end", notes, want)
	}
	if err := errors.Join(os.Remove(standard), os.Symlink(bundle, standard)); err != nil {
		t.Fatal(err)
	}
	if notes := otherFolder(path, standard, true); notes != nil {
		t.Errorf("with the link: %q", notes)
	}
}
