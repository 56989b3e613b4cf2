package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

func TestMain(m *testing.M) {
	if !strings.HasSuffix(filepath.Base(os.Args[0]), ".test") { // the test has started it by another name
		main()
	}
	os.Exit(m.Run())
}

func TestNames(t *testing.T) {
	t.Parallel()
	for name, want := range map[string]string{"iptables-nft": "iptables v", "nosuch": "nosuch: install the package"} {
		cmd := exec.Command(os.Args[0], "--version")
		cmd.Args[0] = "/bin/" + name
		if out, err := cmd.CombinedOutput(); !strings.HasPrefix(string(out), want) {
			t.Errorf("%s: %s, %v", name, out, err)
		}
	}
}
