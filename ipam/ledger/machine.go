package ledger

import (
	"context"

	"github.com/underlay-cni/underlay/ipam"
)

// TakeOver records that a live migration has moved the machine of an attachment to this node: it clears Machine.Standby. The agent
// then makes this node the holder of the blocks. TakeOver does nothing if there is no record, or the attachment is no standby.
func (l *Ledger) TakeOver(ctx context.Context, a ipam.AttachmentID) error {
	return l.update(ctx, func(t *tx) error {
		old, _, err := t.attachment(a)
		if err != nil || !old.Machine.Standby {
			return err
		}
		next := old
		next.Machine.Standby = false
		return t.setAttachment(old, next)
	})
}
