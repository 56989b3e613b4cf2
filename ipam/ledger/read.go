package ledger

import (
	"context"
	"net/netip"
	"os"
	"strings"

	"github.com/underlay-cni/underlay/ipam"
)

// Attachment returns the record of an attachment and those of its addresses, in the order of the range sets;
// found is false if there is no record.
func (l *Ledger) Attachment(ctx context.Context, a ipam.AttachmentID) (r ipam.AttachmentRecord, addresses []ipam.AddressRecord, found bool, err error) {
	if err := validateAttachment(a); err != nil {
		return r, nil, false, err
	}
	err = l.view(ctx, func(t *tx) error {
		addresses = nil
		if r, found, err = t.attachment(a); err != nil || !found {
			return err
		}
		for _, addr := range r.Addresses {
			rec, err := t.allocatedTo(r, addr)
			if err != nil {
				return err
			}
			addresses = append(addresses, rec)
		}
		return nil
	})
	return r, addresses, found, err
}

// Attachments returns the records of all attachments, or of those of a network, in the order of network,
// container and interface.
func (l *Ledger) Attachments(ctx context.Context, network string) (out []ipam.AttachmentRecord, err error) {
	var prefix []byte
	if network != "" {
		prefix = join(network)
	}
	err = l.view(ctx, func(t *tx) error {
		out, err = t.attachments(prefix)
		return err
	})
	return out, err
}

// attachments returns the records whose keys begin with prefix.
func (t *tx) attachments(prefix []byte) (out []ipam.AttachmentRecord, err error) {
	err = scanRecords(t, bucketAttachment, prefix, prefix, func(r ipam.AttachmentRecord) (bool, error) {
		out = append(out, r)
		return true, nil
	})
	return out, err
}

// AttachmentsAt returns the attachments to which the address a is allocated: at most one of each tenant.
func (l *Ledger) AttachmentsAt(ctx context.Context, a netip.Addr) (out []ipam.AttachmentRecord, err error) {
	err = l.view(ctx, func(t *tx) error {
		out = nil
		c := t.Bucket(bucketAddress).Cursor()
		for k, _ := c.First(); k != nil; {
			tenant, _, _ := strings.Cut(string(k), "\x00")
			r, err := t.address(tenant, a)
			if err != nil {
				return err
			}
			if r.State == ipam.Allocated {
				attachment, found, err := t.attachment(r.Attachment)
				if err != nil {
					return err
				}
				if found {
					out = append(out, attachment)
				}
			}
			k, _ = c.Seek([]byte(tenant + "\x01")) // the next tenant
		}
		return nil
	})
	return out, err
}

// Addresses returns the records of all addresses that are allocated, in cooldown or quarantined, by tenant, IPv4 first. Some may have
// expired. Of cluster pools, it returns cooldowns only in blocks that this node holds.
func (l *Ledger) Addresses(ctx context.Context) (out []ipam.AddressRecord, err error) {
	err = l.view(ctx, func(t *tx) error {
		out = nil
		return scanRecords(t, bucketAddress, nil, nil, func(r ipam.AddressRecord) (bool, error) {
			if r.State == ipam.Cooldown && r.PoolUID != "" {
				// A new ledger has cooldowns from SavedFile, also in blocks that another node may hold by now.
				if _, claimed, err := t.blockAt(r.Tenant, r.Address.Addr()); err != nil || !claimed {
					return err == nil, err
				}
			}
			out = append(out, r)
			return true, nil
		})
	})
	return out, err
}

// Pools returns the cluster pools as in the datastore, and the local pools as in their last ADD.
func (l *Ledger) Pools(ctx context.Context) (pools []ipam.Pool, err error) {
	err = l.view(ctx, func(t *tx) error {
		pools, err = t.allPools()
		return err
	})
	return pools, err
}

// ClusterPool returns a cluster pool. If the ledger does not know it, the error is *ipam.AskAgentError.
func (l *Ledger) ClusterPool(ctx context.Context, name string) (p ipam.Pool, err error) {
	err = l.view(ctx, func(t *tx) error {
		p, err = t.poolByName(name)
		return err
	})
	return p, err
}

// Counts counts the addresses of each range set of p. It reads all records of its ranges.
func (l *Ledger) Counts(ctx context.Context, p ipam.Pool) (out []ipam.Counts, err error) {
	err = l.view(ctx, func(t *tx) error {
		out = nil
		for _, set := range p.RangeSets {
			n, err := t.counts(p, set, nil)
			if err != nil {
				return err
			}
			out = append(out, n)
		}
		return nil
	})
	return out, err
}

// NextAddresses returns up to n addresses of each range set that will be allocated next, unless an address is requested
// or released before. id is the ID of the pool.
func (l *Ledger) NextAddresses(ctx context.Context, id string, n int) (out []netip.Addr, err error) {
	err = l.view(ctx, func(t *tx) error {
		out = nil
		p, known, err := t.pool(id)
		if err != nil || !known {
			return err
		}
		c := &chooser{tx: t, req: ipam.AllocateRequest{Pool: p}, taken: map[netip.Addr]bool{}, out: make([]choice, len(p.RangeSets))}
		for i := range p.RangeSets {
			last, _ := parseAddrKey(t.Bucket(bucketCursor).Get(cursorKey(p, i)))
			for range n {
				a, _, ok, err := c.nextAfter(i, last)
				if err != nil {
					return err
				}
				if !ok {
					break
				}
				c.taken[a], last = true, a
				out = append(out, a)
			}
		}
		return nil
	})
	return out, err
}

// Info describes the ledger as a whole.
type Info struct {
	ID          string         `json:"id"`
	Path        string         `json:"path"`
	Size        int64          `json:"size"`
	BootID      string         `json:"bootID"`
	Attachments int            `json:"attachments"`
	Addresses   map[string]int `json:"addresses"`
}

// Info returns a description of the ledger. It reads all addresses.
func (l *Ledger) Info(ctx context.Context) (Info, error) {
	info := Info{Path: l.path()}
	err := l.view(ctx, func(t *tx) error {
		info.Addresses = map[string]int{}
		info.ID, info.BootID = string(t.Bucket(bucketMeta).Get(keyID)), string(t.Bucket(bucketMeta).Get(keyBoot))
		info.Attachments = t.Bucket(bucketAttachment).Stats().KeyN
		return scanRecords(t, bucketAddress, nil, nil, func(r ipam.AddressRecord) (bool, error) {
			if !r.Expired(t.now) {
				info.Addresses[string(r.ShownState())]++
			}
			return true, nil
		})
	})
	if st, serr := os.Stat(l.path()); serr == nil {
		info.Size = st.Size()
	}
	return info, err
}
