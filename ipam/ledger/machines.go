package ledger

import (
	"bytes"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/fileutil"
)

// MachinesFile in Options.DataDir has the attachments of virtual machines, while there are any. A new ledger needs it: the
// kernel does not know which machine a pod runs, or that it is the target of a migration, and for a moment no interface of the pod
// has the addresses.
const MachinesFile = "machines.json"

// savedMachine is an element of MachinesFile.
type savedMachine struct {
	// Record is a result of machinePart.
	Record    ipam.AttachmentRecord `json:"record"`
	Addresses []ipam.Address        `json:"addresses,omitempty"`
}

// machinePart returns what MachinesFile has of a record; zero for a container. It leaves out the lease, since each renewal would write
// the file of all machines.
func machinePart(r ipam.AttachmentRecord) ipam.AttachmentRecord {
	if r.Machine.IsZero() {
		return ipam.AttachmentRecord{}
	}
	return ipam.AttachmentRecord{Attachment: r.Attachment, Netns: r.Netns, Owner: r.Owner, PodUID: r.PodUID, MAC: r.MAC, Machine: r.Machine,
		Addresses: r.Addresses, Since: r.Since}
}

// changesMachine reports whether a change of a record is one of MachinesFile.
func changesMachine(old, next ipam.AttachmentRecord) bool {
	return (!old.Machine.IsZero() || !next.Machine.IsZero()) && !bytes.Equal(encode(machinePart(old)), encode(machinePart(next)))
}

func (l *Ledger) machinesPath() string { return filepath.Join(l.o.DataDir, MachinesFile) }

// saveMachines writes MachinesFile before the commit of a transaction that has changed a machine. Only an ADD fails if that is not
// possible.
func (l *Ledger) saveMachines(t *tx) error {
	if !t.machinesChanged {
		return nil
	}
	all, err := t.machines()
	if err != nil {
		return err
	}
	if len(all) == 0 {
		if err = os.Remove(l.machinesPath()); errors.Is(err, fs.ErrNotExist) {
			return nil
		}
	} else if err = os.MkdirAll(l.o.DataDir, 0o755); err == nil {
		err = fileutil.WriteFile(l.machinesPath(), encode(all), 0o600)
	}
	if err != nil && t.allocates {
		return &ipam.LedgerError{Path: l.path(), Msg: "cannot save a virtual machine", Err: err, Hint: "check the file system of " + l.o.DataDir}
	}
	if err != nil {
		l.o.Logf("underlay: %s is out of date: %v", l.machinesPath(), err)
	}
	return nil
}

func (t *tx) machines() (all []savedMachine, err error) {
	records, err := t.attachments(nil)
	for _, r := range slices.DeleteFunc(records, func(r ipam.AttachmentRecord) bool { return r.Machine.IsZero() }) {
		m := savedMachine{Record: machinePart(r)}
		for _, addr := range r.Addresses {
			a, err := t.address(r.Tenant, addr)
			if err != nil {
				return nil, err
			}
			m.Addresses = append(m.Addresses, ipam.Address{Prefix: a.Address, Gateway: a.Gateway})
		}
		all = append(all, m)
	}
	return all, err
}

func (l *Ledger) readMachines() (all []savedMachine) {
	text, err := os.ReadFile(l.machinesPath())
	if err == nil {
		err = json.Unmarshal(text, &all)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		l.o.Logf("underlay: the new ledger takes virtual machines for containers; restart them: %v", err)
		return nil
	}
	return all
}

// is reports whether a link that was found in the kernel is that of the machine. Another container may have copied its alias.
func (m savedMachine) is(f ipam.DiscoveredAttachment) bool {
	return m.Record.Attachment == f.Attachment && netnsID(m.Record.Netns) == netnsID(f.Netns) && m.Record.Netns.Cookie == f.Netns.Cookie
}

// recoverMachine is recoverAttachment for the link f of a machine. f.Owner is that of the addresses, which is not the pod.
func (t *tx) recoverMachine(f ipam.DiscoveredAttachment, m savedMachine) error {
	f.MAC, f.Addresses = m.Record.MAC, m.Addresses
	if err := t.recoverAttachment(f); err != nil {
		return err
	}
	return t.restoreMachine(m)
}

// restoreMachine gives the attachment of a machine in a new ledger its pod and its machine.
func (t *tx) restoreMachine(m savedMachine) error {
	old, found, err := t.attachment(m.Record.Attachment)
	if err != nil || !found || netnsID(old.Netns) != netnsID(m.Record.Netns) {
		return err
	}
	next := old
	next.Owner, next.PodUID, next.Machine = m.Record.Owner, m.Record.PodUID, m.Record.Machine
	return t.setAttachment(old, next)
}
