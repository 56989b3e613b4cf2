package main

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// TestProbes: a controller is alive without the API server, and ready when it has read the cluster, and found that
// another one leads.
func TestProbes(t *testing.T) {
	var up atomic.Bool
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		switch path, query := r.URL.Path, r.URL.Query(); {
		case !up.Load():
			w.WriteHeader(http.StatusServiceUnavailable)
		case strings.Contains(path, "/leases"):
			fmt.Fprint(w, `{"metadata": {"name": "leader", "uid": "u", "resourceVersion": "1"}, "spec": {"holderIdentity": "other", "leaseDurationSeconds": 3600}}`)
		case strings.Contains(path, "cni.cncf.io"), query.Has("sendInitialEvents"):
			w.WriteHeader(http.StatusNotFound)
		case query.Has("watch"):
			w.(http.Flusher).Flush()
			<-r.Context().Done()
		case strings.HasSuffix(path, "/networkpolicies"):
			fmt.Fprint(w, `{"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicyList", "metadata": {"resourceVersion": "1"}}`)
		case strings.HasSuffix(path, "/customresourcedefinitions"):
			fmt.Fprint(w, `{"apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadataList", "metadata": {"resourceVersion": "1"}}`)
		default:
			fmt.Fprint(w, `{"metadata": {"resourceVersion": "1"}}`)
		}
	}))
	t.Cleanup(api.Close)
	kubeconfig, socket := filepath.Join(t.TempDir(), "kubeconfig"), "--probe-socket="+filepath.Join(t.TempDir(), "sock")
	text := fmt.Sprintf("{current-context: a, clusters: [{name: a, cluster: {server: %q}}], contexts: [{name: a, context: {cluster: a}}]}", api.URL)
	if err := os.WriteFile(kubeconfig, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	execute := func(ctx context.Context, args ...string) error {
		root := rootCommand()
		root.SetArgs(args)
		root.SetErr(t.Output())
		return root.ExecuteContext(ctx)
	}
	wait := func(name, want string) {
		t.Helper()
		for end := time.Now().Add(time.Minute); ; time.Sleep(10 * time.Millisecond) {
			got := fmt.Sprint(execute(t.Context(), "probe", name, socket))
			if strings.Contains(got, want) {
				return
			}
			if time.Now().After(end) {
				t.Fatalf("%s: %s, want %s", name, got, want)
			}
		}
	}
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- execute(ctx, "--kubeconfig", kubeconfig, "--port=0", socket) }()
	wait("healthz", "<nil>")
	wait("readyz", "the datastore is unavailable")
	up.Store(true)
	wait("readyz", "<nil>")
	stop()
	if err := <-ended; err != nil {
		t.Error(err)
	}
	wait("healthz", "--probe-socket: ")

	if err := execute(t.Context(), "--kubeconfig", kubeconfig, "--port=0", "--metrics-listen", api.Listener.Addr().String()); !strings.Contains(fmt.Sprint(err), "--metrics-listen: ") {
		t.Errorf("with a port that is in use: %v", err)
	}
}
