package cluster_test

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/e2e/binaries"
	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestClusterKubernetes: hosts without an etcd share one pool in the Kubernetes API. They
// keep allocating without the API server, and with it they can use the pool to its last
// address.
func TestClusterKubernetes(t *testing.T) {
	t.Parallel()
	bin, dir := t.TempDir(), t.TempDir()
	if err := testutil.BuildAPIServer(t.Context(), bin); err != nil {
		t.Fatal(err)
	}
	root, err := binaries.Root()
	if err != nil {
		t.Fatal(err)
	}
	testutil.NewCA(t, dir, "ca").Issue(t, "client", testutil.APIServerAdmins)
	var api *testutil.APIServer
	var kubeconfig string
	c := e2etest.NewCluster(t, 3, func(m *e2etest.Node) {
		if api == nil {
			api = testutil.NewAPIServer(t, testutil.APIServerConfig{Bin: bin, Dir: dir, IP: "192.0.2.1", CRDs: filepath.Join(root, "conf", "kubernetes", "chart", "templates", "crds.yaml"),
				Start: func(cmd *exec.Cmd) error { return m.Do(cmd.Start) }})
			kubeconfig = serveNodes(t, m, dir)
		}
		node := fmt.Sprintf(`{"apiVersion": "underlay-test.github.io/v1", "kind": "Node", "metadata": {"name": %q}}`, m.Name)
		if _, err := api.Request("POST", testutil.APIServerNodesPath, node); err != nil {
			t.Fatal(err)
		}
		m.Configure(e2etest.Keys{"datastore": e2etest.Keys{"kubernetes": e2etest.Keys{"kubeconfig": kubeconfig}}})
	})
	c.Create("pool", `{"name": "few", "mode": "flat", "ranges": [
		[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.100", "rangeEnd": "192.0.2.111"}],
		[{"subnet": "2001:db8::/64", "rangeStart": "2001:db8::100", "rangeEnd": "2001:db8::10b"}]]}`)
	seen := holders{}
	add := func(m *e2etest.Node, name string) *e2etest.Attachment {
		t.Helper()
		return seen.note(e2etest.Attach(t, m.Host, name, m.FromPool("few", nil)))
	}
	h1, h2, h3 := c.Nodes[0], c.Nodes[1], c.Nodes[2]
	controller := exec.Command(filepath.Join(e2etest.Ours, "underlayd"), "--controller", "--config", h1.ConfFile)
	controller.Env, controller.Stderr = append(os.Environ(), h1.DirEnv()...), h1.Log
	if err := h1.Do(controller.Start); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = controller.Process.Signal(syscall.SIGTERM)
		_ = controller.Wait()
	})
	first := add(h1, "a")
	e2etest.Reaches(t, first.Station, add(h2, "a").Station)
	add(h3, "a")

	waitSpares(h1, "few", 1)
	waitSpares(h2, "few", 1)
	api.Kill()
	add(h1, "b")
	h2.StopAgent(syscall.SIGKILL)
	add(h2, "b")
	api.Start()
	c.StartAgents()
	// The other nodes have spare addresses, which they release as the pool fills up.
	for _, name := range strings.Fields("c d e f g h i") {
		a := &e2etest.Attachment{T: t, CNI: h3.CNI(e2etest.Ours), Conf: h3.FromPool("few", nil)}
		a.Namespace, a.Runtime = e2etest.NewContainer(t, h3.Host, name)
		for end := time.Now().Add(time.Minute); time.Now().Before(end); time.Sleep(time.Second) {
			_, err := a.CNI.Add(t.Context(), a.Conf, a.Runtime)
			if again := (*types.Error)(nil); !errors.As(err, &again) || again.Code != e2etest.CodeTryAgain {
				break
			}
		}
		a.Add() // the same attachment keeps its addresses
		seen.note(a)
	}
	if len(seen) != 2*12 {
		t.Errorf("%d of 24 addresses are in use", len(seen))
	}
	if list := h2.Ctl("node", "list"); strings.Count(list, "yes") != 3 {
		t.Errorf("underlayctl node list:\n%s", list)
	}
}

// serveNodes serves the API on the host, with Nodes under their usual path: the test API
// server only supports custom resources. It returns a kubeconfig.
func serveNodes(t *testing.T, m *e2etest.Node, dir string) string {
	t.Helper()
	client, err := tls.LoadX509KeyPair(filepath.Join(dir, "client.pem"), filepath.Join(dir, "client.key"))
	if err != nil {
		t.Fatal(err)
	}
	proxy := &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) {
			r.SetURL(&url.URL{Scheme: "https", Host: "192.0.2.1:6443"})
			if rest, ok := strings.CutPrefix(r.Out.URL.Path, "/api/v1/nodes"); ok {
				r.Out.URL.Path = testutil.APIServerNodesPath + rest
			}
		},
		Transport: &http.Transport{
			TLSClientConfig: &tls.Config{Certificates: []tls.Certificate{client}, InsecureSkipVerify: true},
			DialContext: func(ctx context.Context, network, address string) (conn net.Conn, err error) {
				err = m.Do(func() error {
					conn, err = (&net.Dialer{}).DialContext(ctx, network, address)
					return err
				})
				return conn, err
			},
		},
		FlushInterval: -1, // watches need unbuffered responses
		ErrorHandler:  func(http.ResponseWriter, *http.Request, error) { panic(http.ErrAbortHandler) },
		ErrorLog:      log.New(io.Discard, "", 0),
	}
	var l net.Listener
	err = m.Do(func() error {
		l, err = net.Listen("tcp", "192.0.2.1:8080")
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	server := &http.Server{Handler: proxy}
	go server.Serve(l)
	t.Cleanup(func() { server.Close() })
	file := filepath.Join(dir, "kubeconfig-nodes")
	const text = `{apiVersion: v1, kind: Config, current-context: a, clusters: [{name: a, cluster: {server: "http://192.0.2.1:8080"}}],
		contexts: [{name: a, context: {cluster: a}}]}`
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}
