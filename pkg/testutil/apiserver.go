package testutil

import (
	"bytes"
	"context"
	_ "embed"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

const (
	apiServerProgram = "apiextensions-apiserver"
	// APIServerAdmins is the group that the certificate of a client needs.
	APIServerAdmins = "system:masters"
	// APIServerNodesPath is the path of the Nodes.
	APIServerNodesPath = "/apis/underlay-test.github.io/v1/nodes"
	// apiServerTimeout is how long the server may take to answer.
	apiServerTimeout = time.Minute

	definitionsPath = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
)

//go:embed testdata/crds.yaml
var testResources string

// BuildAPIServer puts the program into a folder. It is a tool of this module, so it shares its compiled packages.
func BuildAPIServer(ctx context.Context, dir string) error {
	cmd := exec.CommandContext(ctx, "go", "build", "-ldflags=-s -w", "-o", dir+"/", "k8s.io/"+apiServerProgram)
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("build %s: %w\n%s", apiServerProgram, err, out)
	}
	return nil
}

// APIServerConfig configures an APIServer. All fields but CRDs are required.
type APIServerConfig struct {
	// Bin is the folder that BuildAPIServer has filled.
	Bin string
	// Dir has ca.pem, and client.pem and client.key of a member of APIServerAdmins. The servers write there, too.
	Dir string
	// IP is where the servers listen: the API server at port 6443, etcd at 2379 and 2380.
	IP string
	// Start starts a process, as (*exec.Cmd).Start does, or in a network namespace.
	Start func(*exec.Cmd) error
	// CRDs is conf/kubernetes/crds/underlay.yaml; without it the server does not know underlay's resources.
	CRDs string
}

// APIServer is the API server of Kubernetes for custom resources, with an etcd. It has Leases, and
// Nodes at APIServerNodesPath, but no RBAC: clients with a certificate of the group APIServerAdmins may do everything.
type APIServer struct {
	// Kubeconfig is a file for clients that may do everything.
	Kubeconfig string

	t   testing.TB
	c   APIServerConfig
	api *exec.Cmd
	// paths are the API paths that must respond before the server counts as started.
	paths []string
}

const kubeconfig = `apiVersion: v1
kind: Config
clusters: [{name: a, cluster: {server: "https://%[1]s:6443", certificate-authority: %[2]s/certs/apiserver.crt}}]
users: [{name: a, user: {client-certificate: %[2]s/client.pem, client-key: %[2]s/client.key}}]
contexts: [{name: a, context: {cluster: a, user: a}}]
current-context: a
`

// NewAPIServer starts the servers, which end with the test.
func NewAPIServer(t testing.TB, c APIServerConfig) *APIServer {
	t.Helper()
	s := &APIServer{Kubeconfig: filepath.Join(c.Dir, "kubeconfig"), t: t, c: c, paths: []string{definitionsPath}}
	if err := os.WriteFile(s.Kubeconfig, fmt.Appendf(nil, kubeconfig, c.IP, c.Dir), 0o600); err != nil {
		t.Fatal(err)
	}
	client, peer := "http://"+c.IP+":2379", "http://"+c.IP+":2380"
	etcd := s.run("etcd", "--name=test", "--data-dir="+filepath.Join(c.Dir, "etcd"), "--listen-client-urls="+client, "--advertise-client-urls="+client,
		"--listen-peer-urls="+peer, "--initial-advertise-peer-urls="+peer, "--initial-cluster=test="+peer)
	t.Cleanup(func() { end(etcd) })
	t.Cleanup(func() {
		s.Kill()
		if t.Failed() {
			log, _ := os.ReadFile(filepath.Join(c.Dir, apiServerProgram+".log"))
			t.Logf("%s: %s", apiServerProgram, log[max(0, len(log)-4000):])
		}
	})
	s.Start()
	s.Define(testResources, APIServerNodesPath, "/apis/coordination.k8s.io/v1/namespaces/underlay/leases")
	if c.CRDs != "" {
		text, err := os.ReadFile(c.CRDs)
		if err != nil {
			t.Fatal(err)
		}
		api := "/apis/underlay-cni.github.io/v1alpha1/"
		s.Define(string(text), api+"ippools", api+"networks", api+"ipblocks", api+"bgpconfigurations", api+"nodeendpoints", api+"nodestates",
			api+"serviceaddresssets", api+"controllersets")
	}
	return s
}

func (s *APIServer) run(name string, args ...string) *exec.Cmd {
	s.t.Helper()
	log, err := os.OpenFile(filepath.Join(s.c.Dir, filepath.Base(name)+".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		s.t.Fatal(err)
	}
	defer log.Close()
	cmd := exec.Command(name, args...)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := s.c.Start(cmd); err != nil {
		s.t.Fatal(err)
	}
	return cmd
}

func end(cmd *exec.Cmd) {
	_ = cmd.Process.Kill()
	_ = cmd.Wait()
}

// Kill ends the API server without notice.
func (s *APIServer) Kill() {
	if s.api != nil {
		end(s.api)
		s.api = nil
	}
}

// Start starts the API server, and returns when it serves. It has no history of changes before.
func (s *APIServer) Start() {
	s.t.Helper()
	s.api = s.run(filepath.Join(s.c.Bin, apiServerProgram), "--etcd-servers=http://"+s.c.IP+":2379", "--bind-address="+s.c.IP, "--secure-port=6443",
		"--cert-dir="+filepath.Join(s.c.Dir, "certs"), "--client-ca-file="+filepath.Join(s.c.Dir, "ca.pem"),
		// There are no users, roles and namespaces.
		"--kubeconfig="+s.Kubeconfig, "--authentication-kubeconfig="+s.Kubeconfig, "--authorization-kubeconfig="+s.Kubeconfig,
		"--authentication-skip-lookup", "--authentication-tolerate-lookup-failure", "--enable-priority-and-fairness=false",
		"--disable-admission-plugins=NamespaceLifecycle,MutatingAdmissionPolicy,MutatingAdmissionWebhook,ValidatingAdmissionPolicy,ValidatingAdmissionWebhook")
	s.await()
}

func (s *APIServer) await() {
	s.t.Helper()
	for _, path := range s.paths {
		for end := time.Now().Add(apiServerTimeout); ; time.Sleep(50 * time.Millisecond) {
			_, err := s.Request("GET", path, "")
			if err == nil {
				break
			}
			if time.Now().After(end) {
				s.t.Fatal(err)
			}
		}
	}
}

// Request makes a request with a YAML document, or a merge patch in JSON, from where the server runs, and returns the answer.
func (s *APIServer) Request(method, path, document string) (string, error) {
	args := []string{
		"--silent", "--show-error", "--fail-with-body", "--max-time", "60", "--request", method, "--cacert", filepath.Join(s.c.Dir, "certs", "apiserver.crt"),
		"--cert", filepath.Join(s.c.Dir, "client.pem"), "--key", filepath.Join(s.c.Dir, "client.key"), "https://" + s.c.IP + ":6443" + path,
	}
	if document != "" {
		format := "yaml"
		if method == "PATCH" {
			format = "merge-patch+json"
		}
		args = append(args, "--header", "Content-Type: application/"+format, "--data-binary", document)
	}
	cmd := exec.Command("curl", args...)
	var out bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &out
	err := s.c.Start(cmd)
	if err == nil {
		err = cmd.Wait()
	}
	if err != nil {
		return "", fmt.Errorf("%s %s: %w\n%s", method, path, err, &out)
	}
	return out.String(), nil
}

// Define creates resource definitions, and returns when the paths are served.
func (s *APIServer) Define(documents string, paths ...string) {
	s.t.Helper()
	for document := range strings.SplitSeq(strings.TrimPrefix(documents, "---\n"), "\n---\n") {
		if _, err := s.Request("POST", definitionsPath, document); err != nil {
			s.t.Fatal(err)
		}
	}
	s.paths = append(s.paths, paths...)
	s.await()
}
