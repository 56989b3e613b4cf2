package kubernetes_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/ipam/datastore/kubernetes"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

const (
	crds = "../../../conf/kubernetes/crds/underlay.yaml"
	api  = "/apis/underlay-cni.github.io/v1alpha1/"
)

// bin is the directory of the API server.
var bin string

func TestMain(m *testing.M) {
	testutil.Isolate()
	os.Exit(func() int {
		var err error
		if bin, err = os.MkdirTemp("", "underlay-test-"); err != nil {
			panic(err)
		}
		defer os.RemoveAll(bin)
		if err := testutil.BuildAPIServer(context.Background(), bin); err != nil {
			panic(err)
		}
		return m.Run()
	}())
}

// newServer starts an API server at an address of 127.0.0.0/8.
func newServer(t *testing.T, ip, crds string) *testutil.APIServer {
	t.Helper()
	dir := t.TempDir()
	testutil.NewCA(t, dir, "ca").Issue(t, "client", testutil.APIServerAdmins)
	s := testutil.NewAPIServer(t, testutil.APIServerConfig{Bin: bin, Dir: dir, IP: ip, Start: (*exec.Cmd).Start, CRDs: crds})
	for _, name := range datastoretest.Nodes {
		node := fmt.Sprintf(`{"apiVersion":"underlay-test.github.io/v1","kind":"Node","metadata":{"name":%q,"labels":{"a":"b"}},"status":{"nodeInfo":{}}}`, name)
		if _, err := s.Request("POST", testutil.APIServerNodesPath, node); err != nil {
			t.Fatal(err)
		}
	}
	return s
}

func connect(t *testing.T, s *testutil.APIServer) *kubernetes.Backend {
	t.Helper()
	b, err := kubernetes.New(kubernetes.Config{Kubeconfig: s.Kubeconfig, Namespace: "underlay"})
	if err != nil {
		t.Fatal(err)
	}
	b.SetNodes(testutil.APIServerNodesPath)
	t.Cleanup(func() { b.Close() })
	return b
}

func TestContract(t *testing.T) {
	t.Parallel()
	s := newServer(t, "127.0.6.1", crds)
	datastoretest.TestBackend(t, datastoretest.Database{A: connect(t, s), B: connect(t, s), Compact: func(context.Context) error {
		s.Kill()
		s.Start()
		return nil
	}})
	if node, err := s.Request("GET", testutil.APIServerNodesPath+"/node-1?pretty=false", ""); err != nil || !strings.Contains(node, `"labels":{"a":"b"}`) || !strings.Contains(node, "nodeInfo") {
		t.Errorf("the Node after all: %s, %v", node, err)
	}
}

// TestNodeObjects: the objects of a node belong to its Node, and cannot be created without it.
func TestNodeObjects(t *testing.T) {
	t.Parallel()
	s := newServer(t, "127.0.6.4", crds)
	c := datastore.Client{Backend: connect(t, s)}
	for epoch := range int64(2) {
		if err := errors.Join(c.SetEpoch(t.Context(), "node-1", epoch), c.SetNode(t.Context(), "node-1", datastore.NodeSpec{Hostname: fmt.Sprint(epoch)})); err != nil {
			t.Fatal(err)
		}
	}
	for _, path := range []string{"nodestates", "nodeendpoints"} {
		if got, err := s.Request("GET", api+path+"/node-1?pretty=false", ""); err != nil || !strings.Contains(got, `"ownerReferences":[{"apiVersion":"v1","kind":"Node","name":"node-1"`) {
			t.Errorf("%s, %v", got, err)
		}
	}
	if err := c.SetNode(t.Context(), "node-9", datastore.NodeSpec{}); !errors.Is(err, datastore.ErrNotFound) {
		t.Errorf("without a Node: %v", err)
	}
	// What the schema refuses has certainly not been written.
	if err := c.SetEpoch(t.Context(), "node-1", -1); err == nil || errors.Is(err, datastore.ErrOutcomeUnknown) {
		t.Errorf("a negative epoch: %v", err)
	}
}

// TestNoCRDs: without the resource definitions, requests fail instead of returning an
// empty datastore.
func TestNoCRDs(t *testing.T) {
	t.Parallel()
	b := connect(t, newServer(t, "127.0.6.2", ""))
	o := datastore.Object{Kind: datastore.PoolKind, Meta: datastore.Meta{Name: "pods", UID: "u", Revision: 1}, Spec: []byte(`{}`)}
	_, get := b.Get(t.Context(), o.Kind, o.Name)
	_, list := b.List(t.Context(), o.Kind, datastore.Selector{})
	_, create := b.Create(t.Context(), o)
	for what, err := range map[string]error{"get": get, "list": list, "create": create, "delete": b.Delete(t.Context(), o)} {
		if err == nil || errors.Is(err, datastore.ErrNotFound) || !strings.Contains(err.Error(), "kubectl apply -f conf/kubernetes/crds") {
			t.Errorf("%s: %v", what, err)
		}
	}
}

// TestServerKilled: while the server is down, requests change nothing, watches end, and
// sessions are lost after their timeout.
func TestServerKilled(t *testing.T) {
	t.Parallel()
	server := newServer(t, "127.0.6.3", crds)
	b := connect(t, server)
	o := datastore.Object{Kind: datastore.NetworkKind, Meta: datastore.Meta{Name: "a"}, Spec: []byte(`{"type":"Segment"}`)}
	first, err := b.Create(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	session, err := b.OpenSession(t.Context(), "leader", "a", 2*time.Second, func(string) bool { return false })
	if err != nil {
		t.Fatal(err)
	}
	watched := make(chan error, 1)
	go func() {
		watched <- b.Watch(t.Context(), o.Kind, datastore.Selector{}, first.Revision-1, func([]datastore.Event, int64) error { server.Kill(); return nil })
	}()
	if err := <-watched; !errors.Is(err, datastore.ErrInterrupted) {
		t.Errorf("the watch ended with %v", err)
	}
	if _, err := b.Update(t.Context(), first); !errors.Is(err, datastore.ErrUnavailable) {
		t.Errorf("update: %v", err)
	}
	if _, err := b.Get(t.Context(), o.Kind, o.Name); !errors.Is(err, datastore.ErrUnavailable) {
		t.Errorf("get: %v", err)
	}
	<-session.Context().Done()
	if err := context.Cause(session.Context()); !errors.Is(err, datastore.ErrSessionLost) {
		t.Errorf("the session ended with %v", err)
	}
	server.Start()
	if got, err := b.Get(t.Context(), o.Kind, o.Name); err != nil || got.Meta != first.Meta {
		t.Errorf("after a restart: %+v, %v", got, err)
	}
}

// TestDeletePool: a pool that was created without underlay is protected by its first status. After `kubectl delete ippool` it
// stays until nodes have released their blocks.
func TestDeletePool(t *testing.T) {
	t.Parallel()
	s := newServer(t, "127.0.6.5", crds)
	c := datastore.Client{Backend: connect(t, s)}
	const path = api + "ippools"
	if _, err := s.Request("POST", path, `{"apiVersion": "underlay-cni.github.io/v1alpha1", "kind": "IPPool", "metadata": {"name": "lan"},
		"spec": {"quota": {}, "routes": [], "ipv4": {"ranges": [{"subnet": "192.0.2.0/24"}]}}}`); err != nil {
		t.Fatal(err)
	}
	p, err := c.Pool(t.Context(), "lan")
	if err != nil {
		t.Fatal(err)
	}
	p.Status.Usable = 253
	if _, err = c.UpdatePoolStatus(t.Context(), p); err != nil {
		t.Fatal(err)
	}
	if got, err := s.Request("GET", path+"/lan?pretty=false", ""); err != nil || !strings.Contains(got, `"quota":{},"routes":[]}`) {
		t.Errorf("the specification after a change of the status: %s, %v", got, err)
	}
	b, err := c.CreateBlock(t.Context(), datastore.BlockSpec{Pool: p.UID, PoolName: "lan", CIDR: netip.MustParsePrefix("192.0.2.5/32"), Node: "n1", InUse: true})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := s.Request("DELETE", path+"/lan", ""); err != nil {
		t.Fatal(err)
	}
	if p, err = c.Pool(t.Context(), "lan"); err != nil || !p.Deleting {
		t.Fatalf("after the request: %+v, %v", p, err)
	}
	p.Status.Free = 1
	if _, err := c.UpdatePoolStatus(t.Context(), p); err != nil {
		t.Errorf("the status of a pool that is being deleted: %v", err)
	}
	if left, err := c.DeletePool(t.Context(), "lan"); left != 1 || err != nil {
		t.Errorf("%d blocks are left, %v", left, err)
	}
	if err := c.DeleteBlock(t.Context(), b); err != nil {
		t.Fatal(err)
	}
	if left, err := c.DeletePool(t.Context(), "lan"); left != 0 || err != nil {
		t.Errorf("%d blocks are left, %v", left, err)
	}
	if _, err := c.Pool(t.Context(), "lan"); !errors.Is(err, datastore.ErrNotFound) {
		t.Errorf("after all: %v", err)
	}
}

// TestAllocatedVNI: an allocated VNI is in the status alone. A network keeps it when a user applies the original manifest again, which has
// none, and can change to a type without VNI.
func TestAllocatedVNI(t *testing.T) {
	t.Parallel()
	s := newServer(t, "127.0.6.6", crds)
	c := datastore.Client{Backend: connect(t, s)}
	const path = api + "networks"
	read := func(name string) datastore.Network {
		n, err := c.Network(t.Context(), name)
		if err != nil {
			t.Fatal(err)
		}
		return n
	}
	write := func(method, path, name, spec, version string) {
		t.Helper()
		if _, err := s.Request(method, path, fmt.Sprintf(`{apiVersion: underlay-cni.github.io/v1alpha1, kind: Network, metadata: {name: %s, resourceVersion: %q}, spec: %s}`, name, version, spec)); err != nil {
			t.Fatal(err)
		}
	}
	const spec = `{"ipam":{"pool":"pods"},"type":"VXLAN"}`
	for _, name := range []string{"a", "b"} {
		write("POST", path, name, spec, "")
	}
	n, err := c.AllocateVNI(t.Context(), read("a"), 4096, 4096)
	if err != nil || n.VNI() != 4096 {
		t.Fatalf("%+v, %v", n, err)
	}
	if got, err := s.Request("GET", path+"/a?pretty=false", ""); err != nil || !strings.Contains(got, `"spec":`+spec+`,"status":{"nodes":0,"readyNodes":0,"vni":4096}`) {
		t.Errorf("the network is stored as %s, %v", got, err)
	}
	write("PUT", path+"/a", "a", spec, fmt.Sprint(n.Revision))
	if got := read("a"); got.VNI() != n.VNI() {
		t.Errorf("after it was replaced: %+v, want %+v", got, n)
	}
	if b, err := c.AllocateVNI(t.Context(), read("b"), 4096, 4097); err != nil || b.VNI() != 4097 {
		t.Errorf("the other network has %+v, %v", b, err)
	}
	write("PUT", path+"/a", "a", `{"ipam":{"pool":"pods"},"type":"HostGW"}`, fmt.Sprint(read("a").Revision))
	if got := read("a"); got.VNI() != 0 || got.Port() != 0 {
		t.Errorf("with the type hostgw: %+v", got)
	}
}

// TestLatePage: a busy API server answers one page of many too late. The list goes on from there.
func TestLatePage(t *testing.T) {
	t.Parallel()
	var late atomic.Bool
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.URL.Query().Get("continue") == "":
			fmt.Fprint(w, `{"metadata": {"continue": "b"}, "items": [{"metadata": {"name": "a"}}]}`)
		case !late.Swap(true):
			fmt.Fprint(w, "{")
			w.(http.Flusher).Flush()
			<-r.Context().Done()
		default:
			fmt.Fprint(w, `{"metadata": {"resourceVersion": "7"}, "items": [{"metadata": {"name": "b"}}]}`)
		}
	}))
	defer server.Close()
	file := filepath.Join(t.TempDir(), "kubeconfig")
	text := fmt.Appendf(nil, "{current-context: a, clusters: [{name: a, cluster: {server: %q}}], contexts: [{name: a, context: {cluster: a}}]}", server.URL)
	if err := os.WriteFile(file, text, 0o600); err != nil {
		t.Fatal(err)
	}
	b, err := kubernetes.New(kubernetes.Config{Kubeconfig: file})
	if err != nil {
		t.Fatal(err)
	}
	if l, err := b.List(t.Context(), datastore.BlockKind, datastore.Selector{}); err != nil || len(l.Objects) != 2 || l.Revision != 7 {
		t.Errorf("List: %+v, %v", l, err)
	}
}
