package api_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/binaries"
	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// buildClient builds testdata/client as a module of its own, and returns the program. The module gets the versions of
// this one, so that it needs no download, and no go.mod that somebody has to keep up to date.
func buildClient(t *testing.T) string {
	t.Helper()
	root, err := binaries.Root()
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	const ours = "github.com/underlay-cni/underlay"
	cmd := exec.CommandContext(t.Context(), "sh", "-ec", `
		cp "$0/go.mod" "$0/go.sum" "$0/e2e/api/testdata/client/main.go" .
		go mod edit -module example.com/client -require "$1@v0.0.0" -replace "$1=$0"
		go build -ldflags "-s -w" -o client .
		go version -m client`, root, ours)
	cmd.Dir, cmd.Env = dir, append(os.Environ(), "GOPROXY=off", "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil || !strings.Contains(string(out), "dep\t"+ours+"\t") {
		t.Fatalf("%v\n%s", err, out)
	}
	return filepath.Join(dir, "client")
}

// TestTypedClient: a program in another module lists pools with the types of package v1alpha1.
func TestTypedClient(t *testing.T) {
	t.Parallel()
	client := buildClient(t)
	c, api := e2etest.NewKubernetesCluster(t, 1)
	c.Apply(lab.Pool("lan", "ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.100, end: 192.0.2.199}]}"),
		lab.Pool("wan", "mode: Routed, ipv4: {ranges: [{subnet: 10.5.0.0/26}]}"))
	const want = "lan Flat 192.0.2.0/24 100\nwan Routed 10.5.0.0/26 61\n"
	e2etest.Within(t, func() error { // until the controller has written the status
		if got := e2etest.Exec(t, c.Nodes[0].Namespace, client, api.Kubeconfig); got != want {
			return fmt.Errorf("the program prints %q, want %q", got, want)
		}
		return nil
	})
}
