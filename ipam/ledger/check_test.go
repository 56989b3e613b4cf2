package ledger

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
	"go.etcd.io/bbolt"

	"github.com/underlay-cni/underlay/ipam"
)

// check fails the test unless the ledger is consistent, as tx.go describes.
func check(t interface {
	Helper()
	Errorf(string, ...any)
}, l *Ledger) {
	t.Helper()
	if err := l.view(context.Background(), func(tx *tx) error { return tx.consistent() }); err != nil {
		t.Errorf("the ledger is not consistent: %v", err)
	}
}

// consistent rebuilds all indexes from the records and compares them with the stored
// ones.
func (t *tx) consistent() error {
	for err := range t.Check() {
		return err
	}
	want := map[string]map[string]string{}
	for _, b := range [][]byte{bucketUsed, bucketFree, bucketUntil, bucketOwner, bucketShared} {
		want[string(b)] = map[string]string{}
	}
	addresses, err := t.consistentAddresses(want)
	if err != nil {
		return err
	}
	err = t.records(bucketAttachment, func(key, value []byte) error {
		r, err := decode[ipam.AttachmentRecord](bucketAttachment, key, value)
		if err != nil {
			return err
		}
		if !bytes.Equal(key, attachmentKey(r.Attachment)) || len(r.Addresses) == 0 && r.Shared.IsEmpty() {
			return fmt.Errorf("attachment %q is %+v", key, r)
		}
		for _, a := range r.Addresses {
			if at := addresses[string(addressKey(r.Tenant, a))]; at.State != ipam.Allocated || at.Attachment != r.Attachment {
				return fmt.Errorf("%s has %s, which is %s", r.Attachment, a, at.Description())
			}
		}
		for _, e := range sharedEntries(r) {
			want[string(bucketShared)][string(e.key)] = string(e.value)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if err := t.consistentBlocks(want, addresses); err != nil {
		return err
	}
	for bucket, want := range want {
		got := map[string]string{}
		err := t.records([]byte(bucket), func(k, v []byte) error { got[string(k)] = string(v); return nil })
		if diff := cmp.Diff(want, got); diff != "" || err != nil {
			return fmt.Errorf("index %s (-of the records +stored): %v\n%s", bucket, err, diff)
		}
	}
	return t.consistentPools()
}

func (t *tx) records(bucket []byte, fn func(key, value []byte) error) error {
	return t.Bucket(bucket).ForEach(fn)
}

// consistentAddresses checks the address records and adds their index entries to want.
func (t *tx) consistentAddresses(want map[string]map[string]string) (map[string]ipam.AddressRecord, error) {
	addresses := map[string]ipam.AddressRecord{}
	var used []netip.Addr
	err := t.records(bucketAddress, func(key, value []byte) error {
		r, err := decode[ipam.AddressRecord](bucketAddress, key, value)
		if err != nil {
			return err
		}
		a := r.Address.Addr()
		addresses[string(key)] = r
		have, found, err := t.attachment(r.Attachment)
		switch {
		case err != nil:
			return err
		case !bytes.Equal(key, addressKey(r.Tenant, a)):
			return fmt.Errorf("the key of %s is %q", a, key)
		case r.State == ipam.Allocated && (!found || !slices.Contains(have.Addresses, a) || have.Tenant != r.Tenant):
			return fmt.Errorf("%s is %s, whose record has %v", a, r.Description(), have.Addresses)
		case r.State == ipam.Allocated && !r.Until.IsZero(), r.State != ipam.Allocated && !r.Until.After(r.Since) && (r.PoolUID == "" || r.Reservation.IsZero()):
			return fmt.Errorf("%s is %s from %s until %s", a, r.State, r.Since, r.Until)
		}
		for _, k := range indexKeys(r) {
			want[string(k.bucket)][string(k.key)] = ""
		}
		if r.Tenant == "" {
			used = append(used, a)
		}
		return nil
	})
	addIntervals(want[string(bucketUsed)], nil, used)
	return addresses, err
}

// consistentBlocks checks the blocks and adds their free addresses to the index.
func (t *tx) consistentBlocks(want map[string]map[string]string, addresses map[string]ipam.AddressRecord) error {
	free := map[string][]netip.Addr{}
	var last claimedBlock
	err := t.records(bucketBlock, func(key, value []byte) error {
		b, err := decode[claimedBlock](bucketBlock, key, value)
		if err != nil {
			return err
		}
		p, known, err := t.poolByUID(b.PoolUID)
		switch {
		case err != nil:
			return err
		case !known || !bytes.Equal(key, addressKey(p.Tenant, b.CIDR.Addr())):
			return fmt.Errorf("the key of %+v in pool %+v is %q", b, p, key)
		case last.CIDR.IsValid() && last.CIDR.Overlaps(b.CIDR) && last.PoolUID == b.PoolUID:
			return fmt.Errorf("%s overlaps %s", b.CIDR, last.CIDR)
		}
		for a := b.CIDR.Addr(); b.CIDR.Contains(a) && !b.Releasing; a = a.Next() {
			if _, used := addresses[string(addressKey(p.Tenant, a))]; !used {
				free[p.Tenant] = append(free[p.Tenant], a)
			}
		}
		last = b
		return nil
	})
	for tenant, list := range free {
		addIntervals(want[string(bucketFree)], join(tenant), list)
	}
	return err
}

func (t *tx) consistentPools() error {
	names := map[string]string{}
	err := t.records(bucketPool, func(key, value []byte) error {
		p, err := decode[ipam.Pool](bucketPool, key, value)
		if err == nil && string(key) != p.ID() {
			err = fmt.Errorf("the key of pool %+v is %q", p, key)
		}
		if p.UID != "" && len(p.RangeSets)+len(p.OtherRanges) > 0 {
			names[p.Name] = p.UID
		}
		return err
	})
	if err != nil {
		return err
	}
	got := map[string]string{}
	err = t.records(bucketPoolName, func(k, v []byte) error { got[string(k)] = string(v); return nil })
	if err == nil && !maps.Equal(names, got) {
		err = fmt.Errorf("pools by name are %v, want %v", got, names)
	}
	return err
}

// addIntervals adds the entries of a set of addresses to an index.
func addIntervals(index map[string]string, prefix []byte, list []netip.Addr) {
	slices.SortFunc(list, netip.Addr.Compare)
	for i := 0; i < len(list); {
		first, last := list[i], list[i]
		for i++; i < len(list) && list[i] == last.Next(); i++ {
			last = list[i]
		}
		index[string(append(bytes.Clone(prefix), addrKey(last)...))] = string(addrKey(first))
	}
}

var errUndo = errors.New("leave it as it was")

// TestCheckFinds: check detects any difference.
func TestCheckFinds(t *testing.T) {
	t.Parallel()
	first := func(b *bbolt.Bucket) []byte { k, _ := b.Cursor().First(); return bytes.Clone(k) }
	for _, bucket := range [][]byte{bucketAddress, bucketAttachment, bucketUsed, bucketFree, bucketUntil, bucketOwner, bucketShared, bucketPoolName, bucketPool} {
		t.Run(string(bucket), func(t *testing.T) {
			t.Parallel()
			s := newCluster(t, "10.0.0.8/30")
			s.add("a", sharing(ipam.SharedResources{Parent: "eth1", VLAN: 5}))
			s.add("b")
			s.del("b")
			err := s.update(t.Context(), func(x *tx) error {
				must(t, x.consistent())
				must(t, x.del(bucket, first(x.Bucket(bucket))))
				if err := x.consistent(); err == nil {
					t.Error("nothing was found")
				}
				return errUndo
			})
			if !errors.Is(err, errUndo) {
				t.Error(err)
			}
		})
	}
}
