package segments

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// withLocks runs f while no plugin creates or deletes the segment. used says whether an attachment needs it. The caller holds t.mu.
func (t *Task) withLocks(ctx context.Context, parent string, vni int, f func(used bool) error) error {
	ctx, cancel := context.WithTimeout(ctx, lockTimeout)
	defer cancel()
	for _, name := range []string{parent, link.SegmentVethName(vni)} { // in the order in which plugins lock them
		if name == "" {
			continue
		}
		t.mu.Unlock()
		unlock, err := fileutil.LockParent(ctx, t.Ledger.RunDir(), name)
		t.mu.Lock()
		if err != nil {
			return err
		}
		defer unlock()
	}
	users, err := t.Ledger.SegmentUsers(ctx, vni, 1)
	if err != nil {
		return err
	}
	return f(len(users) > 0)
}

// ensureDevices creates or updates the devices of a segment.
func (t *Task) ensureDevices(ctx context.Context, vni int, s *segment) error {
	before := s.device
	err := t.withLocks(ctx, s.lockedInterface, vni, func(used bool) (err error) {
		if !used {
			return nil // the next sync ends it
		}
		parent, port := s.parent, s.port
		if parent == "" {
			have, found, err := vxlan.Find(t.Netns, vni)
			if err != nil {
				return err
			}
			if found {
				parent, port = have.Parent, have.Port
			} else if parent, err = vxlan.FindParent(t.host, vni); err != nil {
				return err
			}
			if parent == "" {
				return fmt.Errorf("%s was deleted, and its parent is not known; the next container that is attached to the segment creates it", vxlan.Name(vni))
			}
		}
		want, err := vxlan.SegmentOf(t.host, parent, vni, cmp.Or(port, ipam.DefaultVXLANPort))
		if err != nil {
			return err
		}
		p, err := t.host.LinkByName(parent)
		if err != nil {
			return err
		}
		// Keep a smaller MTU that was configured. If the MTU was the old maximum, raise it to the new one.
		maxMTU := vxlan.MTU(p, want.Local)
		if want.MTU < maxMTU && want.MTU == s.maxMTU {
			want.MTU = maxMTU
		}
		created, err := want.Apply(t.Netns)
		if err != nil {
			return err
		}
		if created || !reflect.DeepEqual(before, want) {
			s.table = nil // the kernel may have lost entries, or refuse others
		}
		s.device, s.maxMTU = want, maxMTU
		return vxlan.MirrorARP(t.Netns, vni)
	})
	if err == nil && !reflect.DeepEqual(before, s.device) {
		t.Log.Info("a segment is ready on this host", "vni", vni, "parent", s.device.Parent, "vtep", s.device.Local, "mtu", s.device.MTU)
	}
	return err
}

// end stops keeping a segment. Its devices and entries stay.
func (s *segment) end() {
	if s.entries != nil {
		s.entries.Close()
	}
}

// deleteUnused deletes the devices of segments that no attachment needs. The last DEL does that; this is for attachments that were
// released without their plugin.
func (t *Task) deleteUnused(ctx context.Context, used map[int]*segment) (errs error) {
	existing, err := vxlan.Segments(t.Netns)
	if err != nil {
		return err
	}
	for _, vni := range existing {
		if used[vni] != nil {
			continue
		}
		d, _, err := vxlan.Find(t.Netns, vni)
		if err == nil {
			err = t.withLocks(ctx, d.Parent, vni, func(used bool) error {
				if used {
					return nil
				}
				return vxlan.RemoveSegment(t.Netns, vni)
			})
		}
		if err != nil {
			errs = errors.Join(errs, fmt.Errorf("delete the unused segment of VNI %d: %w", vni, err))
		}
	}
	return errs
}
