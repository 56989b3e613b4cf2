package e2etest

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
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
	"sync"
	"syscall"
	"testing"

	"github.com/underlay-cni/underlay/e2e/binaries"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// NewKubernetesCluster is NewCluster with the API of Kubernetes as datastore. The first host runs the API server and
// the controller.
func NewKubernetesCluster(t *testing.T, hosts int) (*Cluster, *testutil.APIServer) {
	t.Helper()
	return newKubernetesCluster(t, hosts, true)
}

// NewClusterWithoutController is NewKubernetesCluster with a controller that has not started.
func NewClusterWithoutController(t *testing.T, hosts int) (*Cluster, *testutil.APIServer) {
	t.Helper()
	return newKubernetesCluster(t, hosts, false)
}

func newKubernetesCluster(t *testing.T, hosts int, controller bool, prepare ...func(*testutil.APIServer)) (*Cluster, *testutil.APIServer) {
	t.Helper()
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
	c := NewCluster(t, hosts, func(m *Node) {
		if api == nil {
			api = testutil.NewAPIServer(t, testutil.APIServerConfig{Bin: bin, Dir: dir, IP: "192.0.2.1", CRDs: filepath.Join(root, "conf", "kubernetes", "crds", "underlay.yaml"),
				Start: func(cmd *exec.Cmd) error { return m.Do(cmd.Start) }})
			kubeconfig = serveNodes(t, m, dir)
			for _, f := range prepare {
				f(api)
			}
		}
		node := fmt.Sprintf(`{"apiVersion": "underlay-test.github.io/v1", "kind": "Node", "metadata": {"name": %q}}`, m.Name)
		if _, err := api.Request("POST", testutil.APIServerNodesPath, node); err != nil {
			t.Fatal(err)
		}
		m.Configure(Keys{"datastore": Keys{"kubernetes": Keys{"kubeconfig": kubeconfig}}})
	})
	if c.kubeconfig = kubeconfig; controller {
		c.StartController()
	}
	return c, api
}

// StartController starts a controller on the first host of a Kubernetes cluster. It ends with the test, or when stop is called.
func (c *Cluster) StartController() (stop func()) {
	t, m := c.T, c.Nodes[0]
	t.Helper()
	controller := exec.Command(filepath.Join(Ours, "underlay-controller"), "--kubeconfig", c.kubeconfig)
	controller.Stderr = m.Log
	if err := m.Do(controller.Start); err != nil {
		t.Fatal(err)
	}
	stop = sync.OnceFunc(func() {
		_ = controller.Process.Signal(syscall.SIGTERM)
		_ = controller.Wait()
	})
	t.Cleanup(stop)
	return stop
}

// serveNodes serves the API on the host, with Nodes under their usual path: the test API
// server only supports custom resources. It returns a kubeconfig.
func serveNodes(t *testing.T, m *Node, dir string) string {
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
			// The pods and namespaces of NewKubeVirt have no status subresource, and not the apiVersion that the controller needs.
			rest, core := strings.CutPrefix(r.Out.URL.Path, "/api/v1/")
			if core && !strings.HasPrefix(r.In.UserAgent(), "underlay-controller") {
				r.Out.URL.Path = corePath + strings.TrimSuffix(rest, "/status")
			}
		},
		ModifyResponse: func(r *http.Response) error {
			// Agents write Nodes back as they have read them. The controller only reads them, into the type of Kubernetes.
			if strings.HasPrefix(r.Request.URL.Path, testutil.APIServerNodesPath) && strings.HasPrefix(r.Request.UserAgent(), "underlay-controller") {
				r.Body = &coreNodes{lines: bufio.NewReader(r.Body), Closer: r.Body}
				r.Header.Del("Content-Length")
			}
			return nil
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

// coreNodes is a response in which Nodes have the apiVersion of real ones. Each object or event is a line.
type coreNodes struct {
	io.Closer
	lines *bufio.Reader
	rest  []byte
}

func (n *coreNodes) Read(p []byte) (int, error) {
	if len(n.rest) == 0 {
		line, err := n.lines.ReadBytes('\n')
		if len(line) == 0 {
			return 0, err
		}
		n.rest = bytes.ReplaceAll(line, []byte(`"underlay-test.github.io/v1"`), []byte(`"v1"`))
	}
	read := copy(p, n.rest)
	n.rest = n.rest[read:]
	return read, nil
}
