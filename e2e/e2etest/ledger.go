package e2etest

import (
	"errors"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
)

// Records is the content of the host's ledger, empty if there is no ledger.
type Records struct {
	Addresses   []ipam.AddressRecord
	Attachments []ipam.AttachmentRecord
}

// machine is the inode of the network namespace in which this process starts. See
// MakeLedger.
var machine = ledger.NetnsRefAt("/proc/self/ns/net").Inode

// ReadRecords reads the host's ledger.
func ReadRecords(t *testing.T, h *lab.Host) (b Records) {
	t.Helper()
	l := LedgerOf(h)
	if !l.Exists() {
		return b
	}
	var err1, err2 error
	b.Addresses, err1 = l.Addresses(t.Context())
	b.Attachments, err2 = l.Attachments(t.Context(), "")
	if err := errors.Join(err1, err2); err != nil {
		t.Fatal(err)
	}
	b.Attachments = slices.DeleteFunc(b.Attachments, func(r ipam.AttachmentRecord) bool {
		if r.Netns.Inode != machine {
			return false
		}
		b.Addresses = slices.DeleteFunc(b.Addresses, func(a ipam.AddressRecord) bool { return a.Attachment == r.Attachment })
		return true
	})
	return b
}

// LedgerOf opens the host's ledger.
func LedgerOf(h *lab.Host, found ...ipam.DiscoveredAttachment) *ledger.Ledger {
	return ledger.New(ledger.Options{RunDir: h.RunDir, AuditLog: filepath.Join(h.DataDir, "audit.jsonl"),
		Discover: func() ([]ipam.DiscoveredAttachment, error) { return found, nil }})
}

// SetServices writes the addresses of Services to the ledger of a host without an agent, for one network.
func SetServices(t *testing.T, h *lab.Host, network string, prefixes ...string) {
	t.Helper()
	var list []netip.Prefix
	for _, p := range prefixes {
		list = append(list, netip.MustParsePrefix(p))
	}
	WantOK(t, "write the Services", LedgerOf(h).SetServices(t.Context(), map[string][]netip.Prefix{network: list}))
}

// MakeLedger creates the host's ledger as if these attachments had been found in the
// kernel, or an empty one as after a boot. A plugin on a lab host would find more: it
// sees the machine's own namespace and takes it for a container, because its device is on
// no other host.
func MakeLedger(t *testing.T, h *lab.Host, found ...ipam.DiscoveredAttachment) {
	t.Helper()
	if err := os.RemoveAll(filepath.Join(h.RunDir, "ledger.db")); err != nil {
		t.Fatal(err)
	}
	if _, err := LedgerOf(h, found...).Pools(t.Context()); err != nil {
		t.Fatal(err)
	}
}

// Held returns the allocated addresses by container ID.
func (b Records) Held() map[string][]string {
	held := map[string][]string{}
	for _, r := range b.Addresses {
		if r.State == ipam.Allocated {
			held[r.Attachment.ContainerID] = append(held[r.Attachment.ContainerID], r.Address.Addr().String())
		}
	}
	return held
}

// WantNothingHeld checks that the ledger has no attachment and no address except those in
// cooldown.
func WantNothingHeld(t *testing.T, h *lab.Host) {
	t.Helper()
	b := ReadRecords(t, h)
	if held := b.Held(); len(held) > 0 || len(b.Attachments) > 0 {
		t.Errorf("the ledger still has addresses %v, attachments %+v", held, b.Attachments)
	}
}

// Steal removes the attachment's addresses from its ledger record and allocates them to
// thief, unless thief is empty.
func Steal(t *testing.T, h *lab.Host, a *Attachment, thief string) {
	t.Helper()
	l := LedgerOf(h)
	pools, err := l.Pools(t.Context())
	if err != nil || len(pools) != 1 {
		t.Fatalf("pools %v, error %v", pools, err)
	}
	victim := ipam.AttachmentID{Network: "lan", ContainerID: a.ID, IfName: "eth0"}
	if _, err := l.Release(t.Context(), ipam.ReleaseRequest{Attachment: victim, Rollback: true}); err != nil {
		t.Fatal(err)
	}
	if thief == "" {
		return
	}
	by := ipam.AttachmentID{Network: "lan", ContainerID: thief, IfName: "eth0"}
	if _, err := l.Allocate(t.Context(), ipam.AllocateRequest{Attachment: by, Pool: pools[0], Addresses: a.Addrs}); err != nil {
		t.Fatal(err)
	}
	// The victim keeps a record, with other addresses.
	if _, err := l.Allocate(t.Context(), ipam.AllocateRequest{Attachment: victim, Pool: pools[0]}); err != nil {
		t.Fatal(err)
	}
}

// WantSoundLedger checks that no allocated address had a conflict. The lab has no other
// machines, so a conflict would mean that two containers have the address.
func WantSoundLedger(t *testing.T, h *lab.Host) {
	t.Helper()
	for _, r := range ReadRecords(t, h).Addresses {
		// If an ADD dies before it records its link, the link keeps the MAC, and no other
		// container can use the address that the MAC is derived from.
		if r.State == ipam.Quarantined && !strings.Contains(r.Reason, "derived from this address") {
			t.Errorf("%s is quarantined: %s", r.Address, r.Reason)
		}
	}
}

// DamageLedger makes the host's ledger unreadable.
func DamageLedger(t *testing.T, h *lab.Host) {
	t.Helper()
	f, err := os.OpenFile(filepath.Join(h.RunDir, "ledger.db"), os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	for page := range int64(2) { // each page holds the root of one of the last two transactions
		if _, err := f.WriteAt(make([]byte, 4096), page*4096); err != nil {
			t.Fatal(err)
		}
	}
}

// DeleteLedger simulates the loss of the host's ledger.
func DeleteLedger(t *testing.T, h *lab.Host) {
	t.Helper()
	if err := os.Remove(filepath.Join(h.RunDir, "ledger.db")); err != nil {
		t.Fatal(err)
	}
}

// WantQuarantined checks that exactly these addresses are in quarantine, with who in the
// reason.
func WantQuarantined(t *testing.T, h *lab.Host, who string, want []string) {
	t.Helper()
	var got []string
	for _, r := range ReadRecords(t, h).Addresses {
		if r.State != ipam.Quarantined {
			continue
		}
		got = append(got, r.Address.Addr().String())
		if !strings.Contains(r.Reason, who) {
			t.Errorf("%s is quarantined because %q, which does not name %s", r.Address, r.Reason, who)
		}
		if !r.Until.After(time.Now()) {
			t.Errorf("%s is quarantined until %v", r.Address, r.Until)
		}
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("quarantined (-want +got):\n%s", diff)
	}
}
