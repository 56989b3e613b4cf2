package ledger

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"

	"github.com/underlay-cni/underlay/ipam"
)

// Contents is what the agent needs of a ledger, at one moment.
type Contents struct {
	// ID of the ledger; see Ledger.ID.
	ID string
	// Attachments in the order of network, container and interface.
	Attachments []ipam.AttachmentRecord
	// Pools has the cluster pools by UID, also those that were deleted while this node holds blocks of them.
	Pools map[string]ipam.PoolOnNode
	// Networks are those of SetNetworks; nil if this ledger never had any.
	Networks map[string]ipam.NetworkState
	// Services is the result of ServiceRevisions.
	Services map[string]string
	// Pods in the order of their container IDs.
	Pods []ipam.PodRecord
}

// Contents reads the contents in one transaction.
func (l *Ledger) Contents(ctx context.Context) (c Contents, err error) {
	err = l.view(ctx, func(t *tx) error {
		c = Contents{ID: t.id()}
		var errs [5]error
		c.Attachments, errs[0] = t.attachments(nil)
		c.Pools, errs[1] = t.poolsOnNode()
		c.Networks, errs[2] = t.networks()
		c.Pods, errs[3] = t.pods()
		c.Services, errs[4] = t.serviceRevisions()
		return cmp.Or(errs[:]...)
	})
	return c, err
}

// OnChange has changed called after each transaction of this Ledger that has written something. It must not block.
func (l *Ledger) OnChange(changed func()) { l.changed.Store(&changed) }

// SetNetworks replaces the states of all networks, by their names. The agent writes them, so that plugins know them
// also while it restarts.
func (l *Ledger) SetNetworks(ctx context.Context, networks map[string]ipam.NetworkState) error {
	text, err := json.Marshal(networks)
	if err != nil {
		return err
	}
	return l.update(ctx, func(t *tx) error { return t.put(bucketMeta, keyNetworks, text) })
}

// Networks returns the states of all networks, by their names; nil if no agent has written them to this ledger. It creates
// no ledger.
func (l *Ledger) Networks(ctx context.Context) (networks map[string]ipam.NetworkState, err error) {
	if !l.Exists() {
		return nil, nil
	}
	err = l.view(ctx, func(t *tx) error {
		networks, err = t.networks()
		return err
	})
	return networks, err
}

func (t *tx) networks() (networks map[string]ipam.NetworkState, err error) {
	if text := t.Bucket(bucketMeta).Get(keyNetworks); text != nil && json.Unmarshal(text, &networks) != nil {
		return nil, fmt.Errorf("%w: the states of networks cannot be decoded", ErrCorrupt)
	}
	return networks, nil
}

// SetPod adds or replaces the record of a pod's container, and sets its Since.
func (l *Ledger) SetPod(ctx context.Context, p ipam.PodRecord) error {
	return l.update(ctx, func(t *tx) error {
		p.Since = t.now
		text, err := json.Marshal(p)
		if err != nil {
			return err
		}
		return t.put(bucketPod, []byte(p.ContainerID), text)
	})
}

// DeletePod deletes the record of a pod's container, if there is one.
func (l *Ledger) DeletePod(ctx context.Context, containerID string) error {
	return l.update(ctx, func(t *tx) error { return t.del(bucketPod, []byte(containerID)) })
}

func (t *tx) pods() (out []ipam.PodRecord, err error) {
	err = t.Bucket(bucketPod).ForEach(func(key, text []byte) error {
		var p ipam.PodRecord
		if json.Unmarshal(text, &p) != nil {
			return fmt.Errorf("%w: %s %q cannot be decoded", ErrCorrupt, bucketPod, key)
		}
		out = append(out, p)
		return nil
	})
	return out, err
}

// UpdateDerived stores the Derived of an attachment's record as change leaves it. It does nothing if there is no record.
// change may be called more than once.
func (l *Ledger) UpdateDerived(ctx context.Context, a ipam.AttachmentID, change func(*ipam.AttachmentRecord)) error {
	return l.update(ctx, func(t *tx) error {
		old, found, err := t.attachment(a)
		if err != nil || !found {
			return err
		}
		changed, next := old, old
		change(&changed)
		next.Derived = changed.Derived
		return t.setAttachment(old, next)
	})
}
