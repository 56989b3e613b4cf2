// Package containerd asks the containerd of this host which containers it has.
package containerd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	containersapi "github.com/containerd/containerd/api/services/containers/v1"
	namespaces "github.com/containerd/containerd/api/services/namespaces/v1"
	sandbox "github.com/containerd/containerd/api/services/sandbox/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// DefaultSocket is where containerd listens unless its configuration says otherwise.
const DefaultSocket = "/run/containerd/containerd.sock"

// namespaceKey is where a request says which namespace it is about.
const namespaceKey = "containerd-namespace"

// tasksDir is the folder beside the socket that has NAMESPACE/ID for each running container. It stays when containerd ends.
const tasksDir = "io.containerd.runtime.v2.task"

// ErrStopped says that containerd has no socket, but its containers still run.
var ErrStopped = errors.New("it is stopped, and its containers still run")

// Inventory is what containerd has.
type Inventory struct {
	// Namespaces has the labels of each namespace.
	Namespaces map[string]map[string]string
	// Containers, also those that are stopped, and the sandboxes of Kubernetes.
	Containers []Container
}

// Container is a container of containerd, or a sandbox.
type Container struct {
	Namespace, ID string
	// Labels of a container. Those of a sandbox are not read.
	Labels map[string]string
}

// FullID is the container ID that ctr and nerdctl pass to plugins. For Kubernetes, containerd passes the ID of the sandbox.
func (c Container) FullID() string { return c.Namespace + "-" + c.ID }

// Name is the name that the user has given to a container: nerdctl keeps it in a label, and for ctr it is the ID.
func (c Container) Name() string { return cmp.Or(c.Labels["nerdctl/name"], c.ID) }

// NameOf returns the name of the container that plugins know by an ID; the ID itself if containerd has no such container.
func (i Inventory) NameOf(fullID string) string {
	for _, c := range i.Containers {
		if c.FullID() == fullID {
			return c.Name()
		}
	}
	return fullID
}

// Read reads the inventory of the containerd on a socket. The error is fs.ErrNotExist if there is no socket, and
// may be ErrStopped, too.
func Read(ctx context.Context, socket string) (_ Inventory, err error) {
	if _, err := os.Stat(socket); err != nil {
		if tasks, _ := fs.Glob(os.DirFS(filepath.Dir(socket)), tasksDir+"/*/*"); len(tasks) > 0 { // the pattern is valid
			err = fmt.Errorf("%w: %w", ErrStopped, err)
		}
		return Inventory{}, fmt.Errorf("containerd: %w", err)
	}
	conn, err := grpc.NewClient("unix://"+socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return Inventory{}, fmt.Errorf("containerd on %q: %w", socket, err)
	}
	defer func() { err = errors.Join(err, conn.Close()) }()
	all, err := read(ctx, conn)
	if err != nil {
		return Inventory{}, fmt.Errorf("containerd on %q: %w", socket, err)
	}
	return all, nil
}

func read(ctx context.Context, conn *grpc.ClientConn) (out Inventory, err error) {
	all, err := namespaces.NewNamespacesClient(conn).List(ctx, &namespaces.ListNamespacesRequest{})
	if err != nil {
		return out, fmt.Errorf("list namespaces: %w", err)
	}
	out.Namespaces = make(map[string]map[string]string)
	for _, n := range all.GetNamespaces() {
		out.Namespaces[n.GetName()] = n.GetLabels()
		add := func(id string, labels map[string]string) {
			out.Containers = append(out.Containers, Container{Namespace: n.GetName(), ID: id, Labels: labels})
		}
		within := metadata.AppendToOutgoingContext(ctx, namespaceKey, n.GetName())
		if err := listContainers(within, conn, add); err != nil {
			return out, fmt.Errorf("list the containers of namespace %q: %w", n.GetName(), err)
		}
		if err := listSandboxes(within, conn, add); err != nil {
			return out, fmt.Errorf("list the sandboxes of namespace %q: %w", n.GetName(), err)
		}
	}
	return out, nil
}

// listContainers reads them as a stream: each comes with its whole specification, and a few hundred exceed the size of one message.
func listContainers(ctx context.Context, conn *grpc.ClientConn, add func(id string, labels map[string]string)) error {
	stream, err := containersapi.NewContainersClient(conn).ListStream(ctx, &containersapi.ListContainersRequest{})
	if err != nil {
		return err
	}
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		add(m.GetContainer().GetID(), m.GetContainer().GetLabels())
	}
}

// listSandboxes lists the sandboxes, which may have no container yet. containerd has them since 1.7.
func listSandboxes(ctx context.Context, conn *grpc.ClientConn, add func(id string, labels map[string]string)) error {
	all, err := sandbox.NewStoreClient(conn).List(ctx, &sandbox.StoreListRequest{})
	if status.Code(err) == codes.Unimplemented {
		return nil
	}
	for _, s := range all.GetList() {
		add(s.GetSandboxID(), nil)
	}
	return err
}
