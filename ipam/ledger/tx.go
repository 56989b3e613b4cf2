package ledger

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"time"

	"go.etcd.io/bbolt"

	"github.com/underlay-cni/underlay/ipam"
)

// The buckets. Records are JSON. In a key, parts of variable length end with a zero byte, except
// the last one. addrKey encodes addresses.
//
// An address has one record for each tenant. Local pools and the cluster pools without a tenant belong to the tenant "". If
// their ranges overlap, an address that one of them has allocated is not free in the others.
var (
	// meta: keyBoot -> the boot ID, keyID -> the random ID of this ledger, as text; keyNetworks -> ipam.NetworkState by name;
	// keyServices -> revisions by the name of the network; servicesKey -> prefixes.
	bucketMeta = []byte("meta")
	// address: tenant, address -> ipam.AddressRecord, for each address that is allocated, in cooldown or quarantined. Expired records stay until
	// the method expire deletes them, or an allocation replaces them.
	bucketAddress = []byte("address")
	// attachment: network, container, interface -> ipam.AttachmentRecord.
	bucketAttachment = []byte("attachment")
	// pool: ID -> ipam.Pool. A cluster pool is a copy of the datastore's; without range sets if it was deleted while this node
	// holds blocks of it. A local pool is a copy of the network configuration of its last ADD.
	bucketPool = []byte("pool")
	// poolName: name of a cluster pool -> its UID.
	bucketPoolName = []byte("poolName")
	// block: tenant, first address -> claimedBlock.
	bucketBlock = []byte("block")
	// usage: UID of a cluster pool -> poolUsage.
	bucketPoolUsage = []byte("usage")
	// cursor: pool, number of the range set -> addrKey of the address that chooseNext chose last.
	bucketCursor = []byte("cursor")
	// used: intervals of addresses with a record, in the tenant "". Local pools are searched with it.
	bucketUsed = []byte("used")
	// free: tenant, intervals of addresses without a record in claimed blocks that are not releasing. Cluster pools are searched
	// with it.
	bucketFree = []byte("free")
	// until: tenant, end, address -> nothing, for each address whose cooldown or quarantine has an end.
	bucketUntil = []byte("until")
	// owner: tenant, owner, address -> nothing, for each address in cooldown.
	bucketOwner = []byte("owner")
	// shared: the shared resources of attachments; see shared.go.
	bucketShared = []byte("shared")
	// pod: container -> ipam.PodRecord.
	bucketPod = []byte("pod")

	buckets = [][]byte{bucketMeta, bucketAddress, bucketAttachment, bucketPool, bucketPoolName, bucketBlock, bucketPoolUsage,
		bucketCursor, bucketUsed, bucketFree, bucketUntil, bucketOwner, bucketShared, bucketPod}

	keyBoot     = []byte("boot")
	keyID       = []byte("id")
	keyNetworks = []byte("networks")
	keyServices = []byte("services")
)

// tx is a bbolt transaction. All records that it writes have the same timestamp, tx.now. Its audit lines are written after the commit.
type tx struct {
	*bbolt.Tx
	file    *os.File
	now     time.Time
	changed bool
	// allocates is set by Allocate. If the transaction changes anything, it first reserves reservedSpace, and fails if the file system is
	// full.
	allocates bool
	audit     []auditLine
	// machinesChanged: the attachment of a virtual machine has changed, for MachinesFile.
	machinesChanged bool
	// unsaved are the addresses that have changed, for SavedFile. durable: one of them is or was a reservation of a local pool.
	// byHand is set by ReleaseAddress.
	unsaved         []ipam.AddressRecord
	durable, byHand bool
}

func (l *Ledger) newTx(b *bbolt.Tx) *tx {
	// Keys and records hold microseconds.
	return &tx{Tx: b, now: l.o.Now().UTC().Truncate(time.Microsecond)}
}

// check returns an error if the ledger is of another boot, or lacks a bucket. A version that adds a bucket must
// first create and fill it in existing ledgers; otherwise they count as damaged.
func (t *tx) check(boot string) error {
	for _, name := range buckets {
		if t.Bucket(name) == nil {
			return fmt.Errorf("%w: it has no bucket %q", ErrCorrupt, name)
		}
	}
	if string(t.Bucket(bucketMeta).Get(keyBoot)) != boot {
		return errMissing
	}
	return nil
}

func (t *tx) put(bucket, key, value []byte) error {
	t.changed = true
	return t.Bucket(bucket).Put(key, value)
}

func (t *tx) del(bucket, key []byte) error {
	t.changed = true
	return t.Bucket(bucket).Delete(key)
}

// encode returns a record as JSON.
func encode(record any) []byte {
	b, _ := json.Marshal(record) // always succeeds for the types of records
	return b
}

func decode[T any](bucket, key, value []byte) (v T, err error) {
	if err := json.Unmarshal(value, &v); err != nil {
		return v, fmt.Errorf("%w: %s %q cannot be decoded: %w", ErrCorrupt, bucket, key, err)
	}
	return v, nil
}

// get returns the record of a key; found is false if there is none.
func get[T any](t *tx, bucket, key []byte) (v T, found bool, err error) {
	b := t.Bucket(bucket).Get(key)
	if b == nil {
		return v, false, nil
	}
	v, err = decode[T](bucket, key, b)
	return v, err == nil, err
}

func put[T any](t *tx, bucket, key []byte, v T) error {
	return t.put(bucket, key, encode(v))
}

// scanRecords calls fn with the records whose keys begin with prefix, starting at the key from, until fn returns false.
func scanRecords[T any](t *tx, bucket, prefix, from []byte, fn func(T) (more bool, err error)) error {
	c := t.Bucket(bucket).Cursor()
	for k, b := c.Seek(from); k != nil && bytes.HasPrefix(k, prefix); k, b = c.Next() {
		v, err := decode[T](bucket, k, b)
		if err != nil {
			return err
		}
		if more, err := fn(v); err != nil || !more {
			return err
		}
	}
	return nil
}

// scanIndex calls fn with the entries of an index whose keys begin with prefix, until fn returns false. fn gets the keys
// without the prefix, and must not change the index.
func (t *tx) scanIndex(bucket, prefix []byte, fn func(key, value []byte) (more bool, err error)) error {
	c := t.Bucket(bucket).Cursor()
	for k, v := c.Seek(prefix); k != nil && bytes.HasPrefix(k, prefix); k, v = c.Next() {
		if more, err := fn(k[len(prefix):], v); err != nil || !more {
			return err
		}
	}
	return nil
}

// asDecoded returns a string as it comes back from a record: JSON replaces each byte that is not UTF-8. Keys have this
// form, so that a decoded record leads to its own key, even if a container has given its interface such a name.
func asDecoded(s string) string { return string([]rune(s)) }

// join returns the beginning of a key: each part followed by a zero byte.
func join(parts ...string) (key []byte) {
	for _, p := range parts {
		key = append(append(key, asDecoded(p)...), 0)
	}
	return key
}

func addressKey(tenant string, a netip.Addr) []byte { return append(join(tenant), addrKey(a)...) }

func attachmentKey(a ipam.AttachmentID) []byte {
	return append(join(a.Network, a.ContainerID), asDecoded(a.IfName)...)
}

// address returns the record of a tenant's address; State is "" if the address is free.
func (t *tx) address(tenant string, a netip.Addr) (ipam.AddressRecord, error) {
	r, _, err := get[ipam.AddressRecord](t, bucketAddress, addressKey(tenant, a))
	return r, err
}

// addresses calls fn with the records of a tenant's addresses in an interval.
func (t *tx) addresses(tenant string, i ipam.Interval, fn func(ipam.AddressRecord) error) error {
	return scanRecords(t, bucketAddress, join(tenant), addressKey(tenant, i.First), func(r ipam.AddressRecord) (bool, error) {
		if !i.Contains(r.Address.Addr()) {
			return false, nil
		}
		return true, fn(r)
	})
}

// attachment returns the record of an attachment.
func (t *tx) attachment(a ipam.AttachmentID) (r ipam.AttachmentRecord, found bool, err error) {
	return get[ipam.AttachmentRecord](t, bucketAttachment, attachmentKey(a))
}

// setAddress replaces the record old of an address with next, of the same tenant. A zero record stands for a free address. All
// changes of an address go through setAddress, which also updates the indexes.
func (t *tx) setAddress(old, next ipam.AddressRecord) error {
	t.noteChange(old, next)
	for _, k := range indexKeys(old) {
		if err := t.del(k.bucket, k.key); err != nil {
			return err
		}
	}
	for _, k := range indexKeys(next) {
		if err := t.put(k.bucket, k.key, []byte{}); err != nil {
			return err
		}
	}
	if next.State == "" {
		a := old.Address.Addr()
		return errors.Join(t.del(bucketAddress, addressKey(old.Tenant, a)), t.setUsed(old.Tenant, a, false))
	}
	a := next.Address.Addr()
	if old.State == "" {
		if err := t.setUsed(next.Tenant, a, true); err != nil {
			return err
		}
	}
	return put(t, bucketAddress, addressKey(next.Tenant, a), next)
}

// setUsed updates the indexes used and free.
func (t *tx) setUsed(tenant string, a netip.Addr, isUsed bool) error {
	one := ipam.Interval{First: a, Last: a}
	if tenant == "" {
		used := intervals{t, bucketUsed, nil}
		update := used.remove
		if isUsed {
			update = used.add
		}
		if err := update(one); err != nil {
			return err
		}
	}
	b, claimed, err := t.blockAt(tenant, a)
	if err != nil || !claimed || b.Releasing {
		return err
	}
	free := intervals{t, bucketFree, join(tenant)}
	if isUsed {
		return free.remove(one)
	}
	return free.add(one)
}

// indexKey is an entry of an index that has no value.
type indexKey struct{ bucket, key []byte }

// indexKeys returns the entries of an address in the indexes until and owner.
func indexKeys(r ipam.AddressRecord) (keys []indexKey) {
	if r.State != ipam.Cooldown && r.State != ipam.Quarantined {
		return nil
	}
	a := addrKey(r.Address.Addr())
	if !r.Until.IsZero() {
		keys = append(keys, indexKey{bucketUntil, slices.Concat(join(r.Tenant), timeKey(r.Until), a)})
	}
	if r.State == ipam.Cooldown {
		keys = append(keys, indexKey{bucketOwner, append(ownerPrefix(r.Tenant, r.Owner, r.Attachment), a...)})
	}
	return keys
}

// ownerPrefix returns the key prefix of the addresses that an owner released. If the owner is not known, container ID and
// interface name stand for it, so that a restarted container keeps its address.
func ownerPrefix(tenant, owner string, a ipam.AttachmentID) []byte {
	if owner == "" {
		owner = "\x01" + a.ContainerID + "\x01" + a.IfName
	}
	return join(tenant, owner)
}

// timeKey encodes a time as bytes that sort by time.
func timeKey(t time.Time) []byte {
	return binary.BigEndian.AppendUint64(nil, uint64(t.UnixMicro())^1<<63)
}

// untilAddr returns the address in a key of bucketUntil. The key is passed without its tenant.
func untilAddr(key []byte) (netip.Addr, error) {
	if len(key) > 8 {
		if a, ok := parseAddrKey(key[8:]); ok {
			return a, nil
		}
	}
	return netip.Addr{}, fmt.Errorf("%w: %x is not an address in cooldown", ErrCorrupt, key)
}

// expire frees up to four of a tenant's addresses whose cooldown or quarantine is over. Most transactions add fewer, so no separate cleanup
// is needed.
func (t *tx) expire(tenant string) error {
	for range 4 {
		k, _ := t.Bucket(bucketUntil).Cursor().Seek(join(tenant))
		key, inTenant := bytes.CutPrefix(k, join(tenant))
		if k == nil || !inTenant {
			return nil
		}
		a, err := untilAddr(key)
		if err != nil {
			return err
		}
		r, err := t.address(tenant, a)
		if err == nil && r.State == "" {
			err = fmt.Errorf("%w: %s is in cooldown and has no record", ErrCorrupt, a)
		}
		if err != nil || !r.Expired(t.now) {
			return err
		}
		if err := t.setAddress(r, ipam.AddressRecord{}); err != nil {
			return err
		}
	}
	return nil
}

// setAttachment replaces the record old of an attachment with next. A zero record stands for none.
func (t *tx) setAttachment(old, next ipam.AttachmentRecord) error {
	t.machinesChanged = t.machinesChanged || changesMachine(old, next)
	if old.Attachment != next.Attachment || old.Shared != next.Shared {
		for _, e := range sharedEntries(old) {
			if err := t.del(bucketShared, e.key); err != nil {
				return err
			}
		}
		for _, e := range sharedEntries(next) {
			if err := t.put(bucketShared, e.key, e.value); err != nil {
				return err
			}
		}
	}
	if len(next.Addresses) == 0 && next.Shared.IsEmpty() && next.NetworkRevision == "" && next.Lease == nil && next.Machine.IsZero() {
		return t.del(bucketAttachment, attachmentKey(old.Attachment))
	}
	return put(t, bucketAttachment, attachmentKey(next.Attachment), next)
}
