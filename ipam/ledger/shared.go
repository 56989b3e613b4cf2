package ledger

import (
	"bytes"
	"context"
	"fmt"
	"strconv"

	"github.com/underlay-cni/underlay/ipam"
)

// The index of shared resources has three kinds of entries:
//
//	"link", parent, VLAN, attachment        -> usesVLAN, usesHostAccess: which links of the parent it uses
//	"mode", parent, VLAN, mode, attachment  -> nothing: the mode of the parent that the attachment needs
//	"segment", VNI, attachment              -> nothing: the attachment uses the links of the VXLAN segment
const usesVLAN, usesHostAccess = 1, 2

type sharedEntry struct{ key, value []byte }

func linkPrefix(s ipam.SharedResources) []byte { return join("link", s.Parent, strconv.Itoa(s.VLAN)) }
func modePrefix(s ipam.SharedResources) []byte { return join("mode", s.Parent, strconv.Itoa(s.VLAN)) }
func segmentPrefix(vni int) []byte             { return join("segment", strconv.Itoa(vni)) }

func sharedEntries(r ipam.AttachmentRecord) (out []sharedEntry) {
	s, key := r.Shared, attachmentKey(r.Attachment)
	var uses byte
	if s.VLAN != 0 {
		uses |= usesVLAN
	}
	if s.HostAccess {
		uses |= usesHostAccess
	}
	if uses != 0 {
		out = append(out, sharedEntry{append(linkPrefix(s), key...), []byte{uses}})
	}
	if s.ParentMode != "" {
		out = append(out, sharedEntry{append(append(modePrefix(s), join(s.ParentMode)...), key...), []byte{}})
	}
	if s.KeepsSegment {
		out = append(out, sharedEntry{append(segmentPrefix(s.Segment.VNI), key...), []byte{}})
	}
	return out
}

// SharedLinkUsers returns the attachments that use the VLAN sub-interface of s, and those that use the host shim on
// its parent and VLAN: at most limit of each; 0 means all.
func (l *Ledger) SharedLinkUsers(ctx context.Context, s ipam.SharedResources, limit int) (vlanUsers, shimUsers []ipam.AttachmentRecord, err error) {
	full := func(users []ipam.AttachmentRecord) bool { return limit > 0 && len(users) == limit }
	err = l.view(ctx, func(t *tx) error {
		vlanUsers, shimUsers = nil, nil
		return t.scanIndex(bucketShared, linkPrefix(s), func(key, value []byte) (more bool, err error) {
			if len(value) != 1 {
				return false, fmt.Errorf("%w: %q has no list of links", ErrCorrupt, key)
			}
			addVLAN := value[0]&usesVLAN != 0 && !full(vlanUsers)
			addShim := value[0]&usesHostAccess != 0 && !full(shimUsers)
			if !addVLAN && !addShim {
				return true, nil
			}
			r, err := t.userAt(key)
			if err != nil {
				return false, err
			}
			if addVLAN {
				vlanUsers = append(vlanUsers, r)
			}
			if addShim {
				shimUsers = append(shimUsers, r)
			}
			return !full(shimUsers) || s.VLAN != 0 && !full(vlanUsers), nil
		})
	})
	return vlanUsers, shimUsers, err
}

// SegmentUsers returns the attachments that use the links of a VXLAN segment: at most limit; 0 means all.
func (l *Ledger) SegmentUsers(ctx context.Context, vni, limit int) (users []ipam.AttachmentRecord, err error) {
	err = l.view(ctx, func(t *tx) error {
		users = nil
		return t.scanIndex(bucketShared, segmentPrefix(vni), func(key, _ []byte) (more bool, err error) {
			r, err := t.userAt(key)
			users = append(users, r)
			return limit == 0 || len(users) < limit, err
		})
	})
	return users, err
}

// userAt returns the record of an attachment by its key.
func (t *tx) userAt(attachment []byte) (ipam.AttachmentRecord, error) {
	r, found, err := get[ipam.AttachmentRecord](t, bucketAttachment, attachment)
	if err == nil && !found {
		err = fmt.Errorf("%w: a link is shared by %q, which has no record", ErrCorrupt, attachment)
	}
	return r, err
}

// parentUsers returns other attachments on the parent: up to four that need the same mode as req, and up to four for each
// other mode.
func (t *tx) parentUsers(req ipam.AllocateRequest) (same, other []ipam.AttachmentRecord, err error) {
	const maxUsers = 4 // of each mode
	prefix, own := modePrefix(req.Shared), attachmentKey(req.Attachment)
	c := t.Bucket(bucketShared).Cursor()
	k, _ := c.Seek(prefix)
	for bytes.HasPrefix(k, prefix) {
		name, _, _ := bytes.Cut(k[len(prefix):], []byte{0})
		mode := string(name)
		ofMode := append(bytes.Clone(prefix), join(mode)...)
		var users []ipam.AttachmentRecord
		for ; bytes.HasPrefix(k, ofMode) && len(users) < maxUsers; k, _ = c.Next() {
			if key := k[len(ofMode):]; !bytes.Equal(key, own) {
				r, err := t.userAt(key)
				if err != nil {
					return nil, nil, err
				}
				users = append(users, r)
			}
		}
		if mode == req.Shared.ParentMode {
			same = users
		} else {
			other = append(other, users...)
		}
		ofMode[len(ofMode)-1] = 1 // after all keys of this mode
		k, _ = c.Seek(ofMode)
	}
	return same, other, nil
}
