package ledger

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"io"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/fileutil"
)

// DefaultAuditLog is the path of the audit log. It has a JSON line for each allocation and release.
const DefaultAuditLog = "/var/log/underlay/audit.jsonl"

// maxAuditLog is the size at which the audit log is renamed to audit.jsonl.1, unless the file system is small.
const maxAuditLog = 64 << 20

// Events of the audit log.
const (
	eventAllocated = "allocated"
	eventReleased  = "released"
)

// auditLine is a line of the audit log. All allocations end at a reboot, without a line.
type auditLine struct {
	Time        time.Time  `json:"time"`
	Boot        string     `json:"boot"`
	Event       string     `json:"event"`
	Address     netip.Addr `json:"address"`
	Pool        string     `json:"pool"`
	PoolUID     string     `json:"poolUID,omitempty"`
	Tenant      string     `json:"tenant,omitempty"`
	Network     string     `json:"network"`
	ContainerID string     `json:"containerID"`
	IfName      string     `json:"ifName"`
	Owner       string     `json:"owner,omitempty"`
	MAC         string     `json:"mac,omitempty"`
	Netns       string     `json:"netns,omitempty"`
	Requested   bool       `json:"requested,omitempty"`
}

func (l auditLine) attachment() ipam.AttachmentID {
	return ipam.AttachmentID{Network: l.Network, ContainerID: l.ContainerID, IfName: l.IfName}
}

// log adds a line that is written to the audit log after the commit.
func (t *tx) log(event string, r ipam.AttachmentRecord, a netip.Addr, requested bool) {
	line := auditLine{Time: t.now, Event: event, Address: a, Pool: r.Pool, PoolUID: r.PoolUID, Tenant: r.Tenant,
		Network: r.Attachment.Network, ContainerID: r.Attachment.ContainerID, IfName: r.Attachment.IfName,
		Owner: r.Owner, MAC: r.MAC, Netns: r.Netns.Path, Requested: requested}
	t.audit = append(t.audit, line)
}

// appendAudit writes the lines of a transaction. The caller has the lock. Errors are only
// logged.
func (l *Ledger) appendAudit(boot string, lines []auditLine) {
	if len(lines) == 0 {
		return
	}
	var text []byte
	for _, line := range lines {
		line.Boot = boot
		text = append(append(text, encode(line)...), '\n')
	}
	f, err := openToAppend(l.o.AuditLog)
	if err == nil {
		var n int
		n, err = f.Write(text)
		switch info, serr := f.Stat(); {
		case serr != nil:
		case info.Size() > auditLimit(f): // rotate even if the write failed, as on a full file system
			err = errors.Join(err, os.Rename(l.o.AuditLog, l.o.AuditLog+".1"))
		case err != nil:
			err = errors.Join(err, f.Truncate(info.Size()-int64(n))) // remove the incomplete line
		}
		err = errors.Join(err, f.Close())
	}
	if err != nil {
		l.o.Logf("underlay: audit log: %v", err)
	}
}

// openToAppend opens a file, and creates it and its directory if they are missing.
func openToAppend(path string) (*os.File, error) {
	const flags = os.O_WRONLY | os.O_APPEND | os.O_CREATE
	f, err := fileutil.Open(path, flags, 0o600)
	if errors.Is(err, fs.ErrNotExist) {
		if err = os.MkdirAll(filepath.Dir(path), 0o755); err == nil {
			f, err = fileutil.Open(path, flags, 0o600)
		}
	}
	return f, err
}

// auditLimit returns the size at which the audit log is renamed: maxAuditLog, or a tenth of a small file system.
func auditLimit(f *os.File) int64 {
	var s unix.Statfs_t
	if err := unix.Fstatfs(int(f.Fd()), &s); err != nil || s.Blocks == 0 {
		return maxAuditLog
	}
	return min(maxAuditLog, int64(s.Blocks)*int64(s.Bsize)/10)
}

// readAudit calls fn with the lines of both files of the audit log. It skips invalid and incomplete lines.
func (l *Ledger) readAudit(fn func(auditLine)) error {
	return errors.Join(readAuditFile(l.o.AuditLog+".1", fn), readAuditFile(l.o.AuditLog, fn))
}

func readAuditFile(path string, fn func(auditLine)) error {
	f, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer f.Close()
	for lines := bufio.NewReader(f); ; {
		text, err := lines.ReadBytes('\n')
		var line auditLine
		if json.Unmarshal(text, &line) == nil && line.Boot != "" && line.Address.IsValid() {
			fn(line)
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

// History returns which attachments had an address, the oldest first, as far as the audit log goes back. A reboot ends all allocations
// without a log line. For such an allocation, HistoryEntry.Until is the time of the first line of the next boot in the log. If that
// boot is the current one, or the log has no later boot, Until is the start of the current boot instead.
func (l *Ledger) History(ctx context.Context, a netip.Addr) (out []ipam.HistoryEntry, err error) {
	a = normalize(a)
	currentBoot, err := l.bootID()
	if err != nil {
		return nil, err
	}
	booted := l.o.Now().Add(-l.o.Uptime()).UTC()
	var began time.Time                // of the log
	boot, open := "", map[string]int{} // by tenant, the index of the entry without Until
	end := func(tenant string, at time.Time) {
		if i, ok := open[tenant]; ok {
			out[i].Until = at
			delete(open, tenant)
		}
	}
	endAll := func(at time.Time) {
		for tenant := range open {
			end(tenant, at)
		}
	}
	err = l.readAudit(func(line auditLine) {
		if began.IsZero() {
			began = line.Time
		}
		switch {
		case line.Boot == boot:
		case line.Boot == currentBoot:
			endAll(booted)
		default:
			endAll(line.Time)
		}
		boot = line.Boot
		if line.Address != a {
			return
		}
		_, known := open[line.Tenant]
		if end(line.Tenant, line.Time); known && line.Event == eventReleased {
			return
		}
		h := ipam.HistoryEntry{Address: line.Address, Pool: line.Pool, Tenant: line.Tenant, Attachment: line.attachment(),
			Owner: line.Owner, MAC: line.MAC, Netns: line.Netns}
		if line.Event == eventAllocated {
			h.Since, open[line.Tenant] = line.Time, len(out)
		} else {
			h.Since, h.Until = began, line.Time // the line of its allocation was deleted
		}
		out = append(out, h)
	})
	if boot != currentBoot {
		endAll(booted)
	}
	records, lerr := l.Addresses(ctx)
	for _, r := range records {
		if i, known := open[r.Tenant]; r.State == ipam.Allocated && r.Address.Addr() == a && !(known && out[i].Attachment == r.Attachment) {
			end(r.Tenant, r.Since) // the line of its release is missing
			at, _, _, aerr := l.Attachment(ctx, r.Attachment)
			lerr = errors.Join(lerr, aerr)
			out = append(out, ipam.HistoryEntry{Address: a, Pool: r.Pool, Tenant: r.Tenant, Attachment: r.Attachment,
				Owner: r.Owner, MAC: r.MAC, Netns: at.Netns.Path, Since: r.Since})
		}
	}
	return out, errors.Join(err, lerr)
}
