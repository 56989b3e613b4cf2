package crash_test

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/containernetworking/cni/libcni"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestLeakReclaimed: addresses of containers that were deleted without a DEL are
// reclaimed when the pool is exhausted. ADD needs to find them leaked twice, half a
// minute apart. This works even if a new namespace reuses an inode, or if all containers
// are gone.
//
// Plugins reclaim only if they see all processes, including init. The test may run
// without that view, so it starts the plugins in a new PID namespace.
func TestLeakReclaimed(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	run, err := os.MkdirTemp(filepath.Dir(h.Path), "run") // must be on the same file system as the namespaces' bind mounts
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(run) })
	h.RunDir = run
	conf := e2etest.Conf(t, h, e2etest.Keys{"ipam": json.RawMessage(`{"type": "underlay", "subnet": "192.0.2.0/24", "rangeStart": "192.0.2.10", "rangeEnd": "192.0.2.18"}`)})
	seeing := []string{"unshare", "--pid", "--fork", "--mount-proc", "--"}
	add := func(rt *libcni.RuntimeConf) error {
		_, err := e2etest.Call{Verb: "ADD", Runtime: rt, Through: seeing}.Run(t, h, conf)
		return err
	}
	dead := map[string]*lab.Namespace{}
	for i := range 9 {
		n, rt := e2etest.NewContainer(t, h, fmt.Sprintf("dead%d", i))
		e2etest.WantOK(t, "ADD "+n.ID, add(rt))
		dead[rt.ContainerID] = n
	}
	_, rt := e2etest.NewContainer(t, h, "new")
	e2etest.WantError(t, add(rt), e2etest.CodeTryAgain, "9 usable, 9 are allocated", "underlayctl address list")
	for _, n := range dead {
		e2etest.Exec(t, h.Namespace, "ip", "netns", "delete", n.ID)
	}
	for i := range 8 { // some of these reuse an inode of a deleted namespace
		e2etest.NewContainer(t, h, fmt.Sprintf("next%d", i))
	}
	// The first check changes nothing yet.
	e2etest.WantError(t, add(rt), e2etest.CodeTryAgain, "9 usable, 9 are allocated")
	if held := e2etest.ReadRecords(t, h).Held(); len(held) != len(dead) {
		t.Errorf("allocated after one check: %v", held)
	}
	time.Sleep(25 * time.Second) // each ADD below starts a process
	e2etest.Eventually(t, "ADD gets the address of a deleted container", func() bool {
		err = add(rt)
		return err == nil
	})
	if held := e2etest.ReadRecords(t, h).Held(); len(held) != 1 || len(held[rt.ContainerID]) != 1 {
		t.Errorf("allocated: %v, want only the address of the new container", held)
	}
}
