// Package kubernetes_test measures what a node and a controller pay in a large Kubernetes cluster. The API server, etcd, the
// objects of the chart, two controllers and a few agents with their containers are real. All other nodes and pods are only
// objects. There are no kubelets.
//
// The flags have the small size of `make test-kubernetes`; `make test-scale` sets those of Kubernetes' own limit.
package kubernetes_test

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/testutil"
)

// size is that of a cluster.
type size struct {
	nodes, pods int
	// poolBits is the prefix length of the pool that is 99 % full.
	poolBits int
	// smallSegment and largeSegment are the endpoints of two segments.
	smallSegment, largeSegment int
}

var small = size{nodes: 100, pods: 3000, poolBits: 19, smallSegment: 300, largeSegment: 3000}

var (
	programs = flag.String("programs", "", "folder with hyperkube, which `make test-scale` builds")
	bin      = flag.String("bin", "", "folder with the programs of this project")
	pause    = flag.Duration("pause", 20*time.Second, "how long the API server pauses")
	ratios   = flag.Bool("cpu-ratios", false, "also assert ratios of CPU times, which needs an idle machine")
	wanted   size
)

func TestMain(m *testing.M) {
	flag.IntVar(&wanted.nodes, "nodes", small.nodes, "nodes of the cluster, beside those with real agents")
	flag.IntVar(&wanted.pods, "pods", small.pods, "pods of these nodes")
	flag.IntVar(&wanted.poolBits, "pool-bits", small.poolBits, "prefix length of the pool that is 99 % full, 16 to 19")
	flag.IntVar(&wanted.smallSegment, "small-segment", small.smallSegment, "endpoints of one segment")
	flag.IntVar(&wanted.largeSegment, "large-segment", small.largeSegment, "endpoints of the other segment, up to 65,000")
	flag.Parse()
	testutil.Isolate()
	if err := leaveNetwork(); err != nil {
		fmt.Fprintln(os.Stderr, "run the tests in a network namespace of their own, as root:", err)
		os.Exit(1)
	}
	m.Run()
	printFigures(os.Stdout)
}

// leaveNetwork starts the program again in an empty network namespace, and returns only there. The process itself is the host
// of the control plane, the gateway of the networks, and all fake nodes.
//
// It also raises the priority. A real control plane does not compete with a hundred plugins for its processors; see linkPrograms.
func leaveNetwork() error {
	const marker = "UNDERLAY_OWN_NETWORK"
	if os.Getenv(marker) != "" {
		return nil
	}
	unshare, err := exec.LookPath("unshare")
	if err != nil {
		return err
	}
	return unix.Exec(unshare, append([]string{"unshare", "--net", "nice", "-n", "-15"}, os.Args...), append(os.Environ(), marker+"=1"))
}

// TestScale runs its parts in one cluster. Each also runs alone.
func TestScale(t *testing.T) {
	if wanted.pods > small.pods {
		t.Run("small", func(t *testing.T) { newCluster(t, small).admission(t) })
	}
	c := newCluster(t, wanted)
	t.Run("agent", c.agent)
	t.Run("admission", c.admission)
	t.Run("pool", c.fullPool)
	t.Run("spares", c.spares)
	t.Run("segment", c.segments)
	t.Run("pods", c.otherPods)
	t.Run("heartbeats", c.heartbeats)
	t.Run("idle", c.idleRequests) // since the start, so it follows the parts without faults
	t.Run("watches", c.watches)
	t.Run("pause", c.pause)
	t.Run("controllers", c.controllerMemory) // it kills one
}
