package containerd

import (
	"context"
	"errors"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	containersapi "github.com/containerd/containerd/api/services/containers/v1"
	namespaces "github.com/containerd/containerd/api/services/namespaces/v1"
	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// The fake containerd has namespaces and containers, written "namespace/ID". It has no
// sandboxes, as before 1.7.
type (
	fakeNamespaces struct {
		namespaces.UnimplementedNamespacesServer
	}
	fakeContainers struct {
		containersapi.UnimplementedContainersServer
		all []string
	}
)

func (fakeNamespaces) List(context.Context, *namespaces.ListNamespacesRequest) (*namespaces.ListNamespacesResponse, error) {
	return &namespaces.ListNamespacesResponse{Namespaces: []*namespaces.Namespace{{Name: "default", Labels: map[string]string{"team": "red"}}, {Name: "k8s.io"}}}, nil
}

func (c fakeContainers) ListStream(_ *containersapi.ListContainersRequest, s containersapi.Containers_ListStreamServer) error {
	md, _ := metadata.FromIncomingContext(s.Context())
	for _, name := range c.all {
		if id, ok := strings.CutPrefix(name, md.Get(namespaceKey)[0]+"/"); ok {
			if err := s.Send(&containersapi.ListContainerMessage{Container: &containersapi.Container{ID: id, Labels: map[string]string{"app": id}}}); err != nil {
				return err
			}
		}
	}
	return nil
}

func start(t *testing.T, all ...string) (socket string) {
	t.Helper()
	dir, err := os.MkdirTemp("", "ul") // the path of a socket is limited to 108 bytes
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	l, err := net.Listen("unix", dir+"/s")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer()
	namespaces.RegisterNamespacesServer(s, fakeNamespaces{})
	containersapi.RegisterContainersServer(s, fakeContainers{all: all})
	go func() { _ = s.Serve(l) }()
	t.Cleanup(s.Stop)
	return dir + "/s"
}

func TestRead(t *testing.T) {
	t.Parallel()
	got, err := Read(t.Context(), start(t, "default/web", "k8s.io/db"))
	want := Inventory{Namespaces: map[string]map[string]string{"default": {"team": "red"}, "k8s.io": nil},
		Containers: []Container{{"default", "web", map[string]string{"app": "web"}}, {"k8s.io", "db", map[string]string{"app": "db"}}}}
	if diff := cmp.Diff(want, got); diff != "" || err != nil {
		t.Errorf("error %v (-want +got):\n%s", err, diff)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	if got, err := Read(ctx, filepath.Join(t.TempDir(), "none")); !errors.Is(err, fs.ErrNotExist) || got.Containers != nil || ctx.Err() != nil {
		t.Errorf("without containerd: %v, %v", got, err)
	}
}

// TestStopped: a containerd that has left containers behind differs from none.
func TestStopped(t *testing.T) {
	t.Parallel()
	for path, want := range map[string]bool{"": false, tasksDir + "/default": false, tasksDir + "/default/web": true} {
		dir := t.TempDir()
		if err := os.MkdirAll(filepath.Join(dir, path), 0o755); err != nil {
			t.Fatal(err)
		}
		if _, err := Read(t.Context(), filepath.Join(dir, "containerd.sock")); errors.Is(err, ErrStopped) != want || !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("with the folder %q: %v", path, err)
		}
	}
}
