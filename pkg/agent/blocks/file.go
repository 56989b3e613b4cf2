package blocks

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"sync"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/fileutil"
)

// stateFile is node.json: what this node knows of the cluster over a boot, for a start without the datastore.
type stateFile struct {
	path string

	mu    sync.Mutex
	want  State  // that the file should have
	saved []byte // content of the file, if this process has written it
	errs  event.ErrorLog
}

// State is the content of node.json.
type State struct {
	Node datastore.NodeID `json:"node"`
	// Epoch of the node's record; see datastore.NodeSpec.
	Epoch int64 `json:"epoch"`
	// Pools of the cluster, and the blocks that this node holds, by the UID of their pool.
	Pools  []ipam.Pool               `json:"pools,omitempty"`
	Blocks map[string][]netip.Prefix `json:"blocks,omitempty"`
	// Machines: this node has claimed addresses for virtual machines; see block.Config.HasMachines.
	Machines bool `json:"machines,omitempty"`
}

// ReadState reads node.json. found is false if the file is missing or belongs to another node, as on a cloned host.
func ReadState(path string, node datastore.NodeID) (s State, found bool, err error) {
	text, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return State{Node: node}, false, nil
	}
	if err == nil {
		err = json.Unmarshal(text, &s)
	}
	if err != nil {
		return State{Node: node}, false, fmt.Errorf("%s: %w", path, err)
	}
	if s.Node != node {
		return State{Node: node}, false, nil
	}
	return s, true, nil
}

// update changes the file, and returns whether the change is on disk. An error is only logged, because a full disk must not stop claims.
// The next update writes the change again.
func (f *stateFile) update(change func(*State)) (saved bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change(&f.want)
	text, err := json.Marshal(f.want)
	if err == nil && bytes.Equal(text, f.saved) {
		return true
	}
	if err == nil {
		err = os.MkdirAll(filepath.Dir(f.path), 0o755)
	}
	if err == nil {
		err = fileutil.WriteFile(f.path, text, 0o600)
	}
	if f.errs.Warn("cannot write node.json; this node releases no blocks until it can", err); err != nil {
		text = nil // the file may have either version
	}
	f.saved = text
	return err == nil
}

func (f *stateFile) epoch() int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.want.Epoch
}

func (f *stateFile) hasMachines() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.want.Machines
}

// SetBlocks implements block.BlockStore.
func (f *stateFile) SetBlocks(pool string, blocks []netip.Prefix) (saved bool) {
	return f.update(func(s *State) {
		if s.Blocks == nil {
			s.Blocks = make(map[string][]netip.Prefix)
		}
		if s.Blocks[pool] = blocks; len(blocks) == 0 {
			delete(s.Blocks, pool)
		}
	})
}
