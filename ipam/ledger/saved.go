package ledger

import (
	"bytes"
	"encoding/json"
	"errors"
	"io/fs"
	"maps"
	"math/bits"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/fileutil"
)

// SavedFile in Options.DataDir has what a new ledger needs and the kernel does not know: the reservations of local pools, leases, and who
// has or had each address. A change appends a line of JSON, and the last line of an address counts.
const SavedFile = "addresses.jsonl"

// minCompaction is the size in bytes up to which SavedFile keeps lines that no longer count.
const minCompaction = 1 << 20

// savedAddress is a line of SavedFile. A free address has no State.
type savedAddress struct {
	ipam.AddressRecord
	// Netns is the last element of the path of the container's namespace: a process may see the same directory at /run,
	// /var/run or below /proc/1/root.
	Netns string `json:"netns,omitempty"`
	// Pod is the Owner of the attachment, if that is not the one of the address.
	Pod string `json:"pod,omitempty"`
	// StickyFor is that of the pool, if the address is reserved.
	StickyFor time.Duration `json:"stickyFor,omitempty"`
	// InDatastore: the address is a block of a cluster pool. The record of the block has its owner and its reservation.
	InDatastore bool `json:"inDatastore,omitempty"`
	// Leased is the attachment that has the address from a DHCP server, in the boot with the ID Boot.
	Leased *ipam.AttachmentRecord `json:"leased,omitempty"`
	Boot   string                 `json:"boot,omitempty"`
}

// isReservation reports whether the file is the only record of a reservation.
func isReservation(r ipam.AddressRecord) bool { return !r.Reservation.IsZero() && r.PoolUID == "" }

// kept returns the record that a new ledger has for an address that no container uses; ok is false if it is free. Without a
// reservation, an address is in cooldown for long: a container that was stopped for the boot starts again, and the clock may be
// hours behind until NTP sets it.
func (s savedAddress) kept(now time.Time) (r ipam.AddressRecord, ok bool) {
	if r = s.AddressRecord; r.State == ipam.Allocated {
		r.State, r.Since, r.Until, r.Reservation.Used = ipam.Cooldown, now, now.Add(s.StickyFor), !r.Reservation.IsZero()
		r.LeaseEnd, r.Role = time.Time{}, ""
	}
	switch {
	case r.State != ipam.Cooldown, s.InDatastore:
		return r, false
	case !r.Reservation.IsZero():
	case ipam.IsPod(r.Owner) && ipam.IsGenerated(r.Owner) && !r.Requested:
		return r, false // most never return, and their cooldowns would fill the pool
	default:
		r.Until = r.Since.Add(ipam.LongCooldown)
	}
	return r, r.Until.After(now)
}

// savedAddresses are the lines of SavedFile that count, by addressKey.
type savedAddresses map[string]savedAddress

func (l *Ledger) savedPath() string { return filepath.Join(l.o.DataDir, SavedFile) }

// readSaved reads SavedFile. It skips invalid and incomplete lines.
func (l *Ledger) readSaved(now time.Time) (savedAddresses, error) {
	all := make(savedAddresses)
	text, err := os.ReadFile(l.savedPath())
	if errors.Is(err, fs.ErrNotExist) {
		return all, nil
	}
	for line := range bytes.Lines(text) {
		var s savedAddress
		if json.Unmarshal(line, &s) == nil && s.Address.IsValid() {
			all[string(addressKey(s.Tenant, s.Address.Addr()))] = s
		}
	}
	maps.DeleteFunc(all, func(_ string, s savedAddress) bool {
		_, kept := s.kept(now)
		return !kept && s.State != ipam.Allocated
	})
	return all, err
}

func (all savedAddresses) text() (text []byte) {
	for _, key := range slices.Sorted(maps.Keys(all)) {
		text = append(append(text, encode(all[key])...), '\n')
	}
	return text
}

// noteChange has the change of an address saved. The end of a cooldown is none: a new ledger keeps the address for longer.
func (t *tx) noteChange(old, next ipam.AddressRecord) {
	if next.State == "" && old.Expired(t.now) {
		return
	}
	t.durable = t.durable || isReservation(old) || isReservation(next)
	if next.State == "" {
		next = ipam.AddressRecord{Tenant: old.Tenant, Address: old.Address}
	}
	t.unsaved = append(t.unsaved, next)
}

// save appends the changes of a transaction to SavedFile, before the commit. If they concern a reservation, it waits for the disk.
// An error is only logged, unless a reservation would begin or end without a trace: a DEL has to succeed on a full disk.
func (l *Ledger) save(t *tx) error {
	if len(t.unsaved) == 0 {
		return nil
	}
	text := []byte{'\n'} // ends an incomplete line
	for _, r := range t.unsaved {
		s, err := t.toSaved(r)
		if err != nil {
			return err
		}
		text = append(append(text, encode(s)...), '\n')
	}
	err := l.appendSaved(text, t.durable, t.now)
	switch {
	case err == nil:
	case t.durable && (t.allocates || t.byHand):
		return &ipam.LedgerError{Path: l.path(), Msg: "cannot save a reservation", Err: err, Hint: "check the file system of " + l.o.DataDir}
	default:
		l.o.Logf("underlay: the addresses of containers are not saved for the next boot: %v", err)
	}
	return nil
}

func (t *tx) toSaved(r ipam.AddressRecord) (savedAddress, error) {
	b, claimed, err := t.blockAt(r.Tenant, r.Address.Addr())
	s := savedAddress{AddressRecord: r, InDatastore: claimed && b.CIDR.IsSingleIP()}
	if err != nil || r.State != ipam.Allocated {
		return s, err
	}
	a, _, err := t.attachment(r.Attachment)
	if a.Lease != nil {
		s.Leased, s.Boot = &a, string(t.Bucket(bucketMeta).Get(keyBoot))
	}
	if a.Owner != r.Owner {
		s.Pod = a.Owner
	}
	if s.Netns = filepath.Base(a.Netns.Path); err != nil || !isReservation(r) {
		return s, err
	}
	p, _, err := t.pool(ipam.Pool{Name: r.Pool}.ID())
	s.StickyFor = p.StickyFor
	return s, err
}

// appendSaved appends text. Each time that the size has doubled, it drops the lines that no longer count, if these are most.
func (l *Ledger) appendSaved(text []byte, durable bool, now time.Time) error {
	f, err := openToAppend(l.savedPath())
	if err != nil {
		return err
	}
	defer f.Close()
	if _, err = f.Write(text); err == nil && durable {
		err = f.Sync()
	}
	info, statErr := f.Stat()
	if err = errors.Join(err, statErr); err != nil {
		return err
	}
	size := uint64(info.Size())
	if size < minCompaction || bits.Len64(size) == bits.Len64(size-uint64(len(text))) {
		return nil
	}
	all, err := l.readSaved(now)
	if text := all.text(); err == nil && uint64(len(text)) < size/2 {
		err = fileutil.WriteFile(l.savedPath(), text, 0o600)
	}
	if err != nil {
		l.o.Logf("underlay: %s is not compacted: %v", l.savedPath(), err)
	}
	return nil
}

// restore fills a new ledger with the attachments that were found in the kernel, and with what SavedFile has. It writes that file
// anew, so that a container that has ended with the last boot does not end again with each further one.
func (l *Ledger) restore(t *tx, found []ipam.DiscoveredAttachment) error {
	all, err := l.readSaved(t.now)
	if err != nil {
		l.o.Logf("underlay: the new ledger lacks the reservations and owners of addresses: %v", err)
	}
	rewrite := err == nil && len(all) > 0
	type place struct {
		netns   string
		address netip.Addr
	}
	owners, tenants := make(map[ipam.AttachmentID]string), make(map[place]string)
	for _, s := range all {
		if s.State == ipam.Allocated {
			owners[s.Attachment], tenants[place{s.Netns, s.Address.Addr()}] = s.Owner, s.Tenant
		}
	}
	machines := l.readMachines()
	leased, err := l.restoreLeases(t, all)
	if err != nil {
		return err
	}
	for _, f := range found {
		f.Owner = owners[f.Attachment]
		if f.Attachment == (ipam.AttachmentID{}) { // its link has no alias, which would name the tenant
			f.Tenant = tenants[place{filepath.Base(f.Netns.Path), normalize(f.Addresses[0].Prefix.Addr())}]
		}
		switch i := slices.IndexFunc(machines, func(m savedMachine) bool { return m.is(f) }); {
		case leased[f.Attachment] && i >= 0: // the line of its address is older than a take-over
			err = t.restoreMachine(machines[i])
		case leased[f.Attachment]:
		case i >= 0:
			err = t.recoverMachine(f, machines[i])
		default:
			err = t.recoverAttachment(f)
		}
		if err != nil {
			return err
		}
	}
	t.machinesChanged = len(machines) > 0 // some may have ended
	if err := l.saveMachines(t); err != nil {
		return err
	}
	for key, s := range all {
		if all[key], err = t.restoreAddress(s); err != nil {
			return err
		}
		if err := t.restorePod(s); err != nil {
			return err
		}
	}
	if rewrite {
		if err := fileutil.WriteFile(l.savedPath(), all.text(), 0o600); err != nil {
			l.o.Logf("underlay: %s is not compacted: %v", l.savedPath(), err)
		}
	}
	return nil
}

// restoreAddress puts what was saved of an address into a new ledger, and returns the line that the file is to have.
func (t *tx) restoreAddress(s savedAddress) (savedAddress, error) {
	old, err := t.address(s.Tenant, s.Address.Addr())
	if err != nil {
		return s, err
	}
	next, kept := s.kept(t.now)
	switch {
	case old.State == "" && kept:
		return savedAddress{AddressRecord: next}, t.setAddress(old, next)
	case old.State == "":
		return savedAddress{AddressRecord: ipam.AddressRecord{Tenant: s.Tenant, Address: s.Address}}, nil
	case s.State != ipam.Allocated || s.InDatastore || !isReservation(s.AddressRecord) || old.Attachment != s.Attachment && !IsUnknown(old.Attachment):
		return s, nil
	}
	// The container runs. Its DEL needs the pool, of which the ledger knows nothing else until the next ADD.
	next = old
	next.Pool, next.Owner, next.Reservation = s.Pool, s.Owner, s.Reservation
	p := ipam.Pool{Name: s.Pool, Cooldown: ipam.DefaultCooldown, Sticky: true, StickyFor: s.StickyFor}
	return s, errors.Join(t.setPool(p), t.setAddress(old, next))
}

// restorePod gives an attachment that was found in the kernel its pod, and its address the role.
func (t *tx) restorePod(s savedAddress) error {
	if s.Pod == "" {
		return nil
	}
	old, _, err := t.attachment(s.Attachment)
	if err != nil || !slices.Contains(old.Addresses, s.Address.Addr()) {
		return err
	}
	next := old
	next.Owner = s.Pod
	return errors.Join(t.setAttachment(old, next), t.changeRole(s.Tenant, s.Address.Addr(), "", s.Role))
}
