package guard

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Unload takes the programs of any version out of the kernel, unless a container of the host has guard. Those in netfilter and Fence end
// with their pins. Parents go on receiving all multicasts, since another program may have asked for that, too.
func Unload(ctx context.Context, runDir string) error {
	dir := dirOf(runDir)
	if _, err := os.Stat(dir); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	unlock, err := fileutil.LockFile(ctx, filepath.Join(runDir, lockFile))
	if err != nil {
		return err
	}
	defer unlock()
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	links, err := h.Links()
	if err != nil {
		return err
	}
	if inUse, err := InUse(h, slices.Values(links)); err != nil || inUse {
		return err
	}
	// The pins go first: with them, the next ADD would take it that the parents have their programs.
	if err := os.RemoveAll(dir); err != nil {
		return err
	}
	var errs []error
	for _, l := range links {
		errs = append(errs, detachFromParent(h, l.Index, false, bpfProgFromNetwork), detachFromParent(h, l.Index, true, bpfProgFromHost))
	}
	return errors.Join(errs...)
}

// detachFromParent undoes attachParent for one program, if the link has it.
func detachFromParent(h *rtnl.Handle, index int, egress bool, name string) error {
	if err := link.Detach(index, egress, name); !errors.Is(err, link.ErrNoTCX) {
		return err
	}
	if _, other, err := h.FilterProgram(index, egress); err != nil || other != name {
		return err
	}
	return h.DeleteFilter(index, egress, filterPriority)
}
