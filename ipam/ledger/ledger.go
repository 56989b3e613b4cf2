// Package ledger keeps the addresses of one node in one bbolt file on a tmpfs: which attachment has which address, which are in
// cooldown, which blocks of cluster pools the node holds, and which host links are shared by attachments.
//
//   - The ledger is valid for one boot. If it is missing or damaged, it is rebuilt from the links and
//     addresses of running containers.
//   - Plugins, the agent and underlayctl access it in the same way: lock, open the file, run one
//     transaction, close. A process that is killed at any point leaves the state before or after its
//     transaction. The ledger is never synced to a disk.
//   - An address of a pool is allocated to at most one attachment. Allocate usually reads a few records. In
//     a sticky pool, it also reads the attachments of the network; in a full pool, all addresses of the range set.
//   - What has to outlast the ledger is in SavedFile: the reservations of local pools, and the owners of addresses.
//     MachinesFile has which attachments are those of virtual machines.
//   - Each allocation and release is written to the audit log after the commit. The log is for people, and may lack lines: an
//     error is only logged.
package ledger

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/fault"
	"github.com/underlay-cni/underlay/pkg/fileutil"
)

const (
	fileName = "ledger.db"
	// reservedSpace is allocated beyond the end of the file by each ADD. A DEL needs new pages before it frees old ones, and must
	// succeed on a full file system: its container may be what fills it.
	reservedSpace = 128 << 10
)

// Options of a Ledger.
type Options struct {
	// RunDir holds ledger.db, and is on a tmpfs; default ipam.RunDir. The lock is the file
	// RunDir + ".lock", outside of it, so that it survives the removal of RunDir.
	RunDir string
	// AuditLog is the path of the audit log; default DefaultAuditLog.
	AuditLog string
	// DataDir holds SavedFile and MachinesFile; default: the directory of AuditLog if that is set, else ipam.DataDir.
	DataDir string
	// Now is the wall clock; default fault.Now.
	Now func() time.Time
	// Uptime is the time since the boot; default: that of this node.
	Uptime func() time.Duration
	// Logf logs events such as a rebuild of the ledger; default: to stderr.
	Logf func(format string, args ...any)
	// Discover finds the attachments of running containers; default: the function Discover.
	Discover func() ([]ipam.DiscoveredAttachment, error)
	// BootID is the boot that the ledger is for; default: fault.Boot.
	BootID string
}

// Ledger is the ledger of a node. It has no open file between two calls, and may be used
// concurrently.
type Ledger struct {
	o       Options
	bootID  func() (string, error)
	changed atomic.Pointer[func()] // see OnChange
}

// New returns the ledger in o.RunDir. The first call that needs the file creates it.
func New(o Options) *Ledger {
	if o.RunDir == "" {
		o.RunDir = ipam.RunDir()
	}
	if o.AuditLog == "" {
		o.AuditLog, o.DataDir = DefaultAuditLog, cmp.Or(o.DataDir, ipam.DataDir())
	}
	o.DataDir = cmp.Or(o.DataDir, filepath.Dir(o.AuditLog))
	if o.Now == nil {
		o.Now = fault.Now
	}
	if o.Uptime == nil {
		o.Uptime = uptime
	}
	if o.Logf == nil {
		o.Logf = func(format string, args ...any) { fmt.Fprintf(os.Stderr, format+"\n", args...) }
	}
	if o.Discover == nil {
		o.Discover = func() ([]ipam.DiscoveredAttachment, error) { return Discover(o.RunDir) }
	}
	boot := sync.OnceValues(fault.Boot)
	if o.BootID != "" {
		boot = func() (string, error) { return o.BootID, nil }
	}
	return &Ledger{o: o, bootID: boot}
}

// uptime returns how long init has run: a node that is a container starts later than its kernel. A time namespace shifts
// the clock and the start time alike.
func uptime() time.Duration {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_BOOTTIME, &now) // always succeeds for this clock
	// The start time is field 22 of proc_pid_stat(5), in ticks of 10 ms. Field 2, the name, ends with the last ")".
	var ticks uint64
	stat, _ := os.ReadFile("/proc/1/stat") // without it, the boot of the kernel counts
	if fields := bytes.Fields(stat[bytes.LastIndexByte(stat, ')')+1:]); len(fields) > 19 {
		ticks, _ = strconv.ParseUint(string(fields[19]), 10, 64)
	}
	return time.Duration(now.Nano()) - time.Duration(ticks)*10*time.Millisecond
}

// RunDir returns Options.RunDir.
func (l *Ledger) RunDir() string { return l.o.RunDir }

func (l *Ledger) path() string { return filepath.Join(l.o.RunDir, fileName) }

// Exists reports whether there is a ledger file. If not, the next call that needs one creates it.
func (l *Ledger) Exists() bool {
	_, err := os.Stat(l.path())
	return err == nil
}

// update runs fn in a read-write transaction. If update returns an error, the ledger is unchanged. fn may run more than once,
// and so has to reset the variables that it sets: if the ledger is missing or damaged, it runs again on a new one.
func (l *Ledger) update(ctx context.Context, fn func(*tx) error) error { return l.run(ctx, true, fn) }

// view runs fn in a read-only transaction. Like update, it rebuilds a missing or damaged ledger, and may run fn more than once.
func (l *Ledger) view(ctx context.Context, fn func(*tx) error) error { return l.run(ctx, false, fn) }

func (l *Ledger) run(ctx context.Context, write bool, fn func(*tx) error) error {
	boot, err := l.bootID()
	if err != nil {
		return err
	}
	unlock, err := l.lock(ctx)
	if err != nil {
		return l.explain(err)
	}
	defer unlock()
	t, err := l.transact(boot, write, fn)
	// More than one try is needed only while another program deletes the directory or the lock.
	for tries := 0; tries < 50 && (errors.Is(err, errMissing) || errors.Is(err, ErrCorrupt)); tries++ {
		err = l.create(boot, err)
		if errors.Is(err, fs.ErrExist) { // another process creates it, with another lock file
			time.Sleep(10 * time.Millisecond)
		}
		if err == nil || errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrExist) { // there may be a ledger now
			t, err = l.transact(boot, write, fn)
		}
	}
	if err != nil {
		return l.explain(err)
	}
	if t.changed {
		fault.Point("ledger.committed")
		l.appendAudit(boot, t.audit)
		if changed := l.changed.Load(); changed != nil {
			(*changed)()
		}
	}
	return nil
}

// transact runs fn in a transaction, and commits it if fn has changed something.
func (l *Ledger) transact(boot string, write bool, fn func(*tx) error) (t *tx, err error) {
	flags := os.O_RDONLY
	if write {
		flags = os.O_RDWR
	}
	err = withBolt(l.path(), flags, func(db *bbolt.DB, file *os.File) error {
		b, err := db.Begin(write)
		if err != nil {
			return err
		}
		defer b.Rollback() // does nothing after a commit
		t = l.newTx(b)
		t.file = file
		if err := t.check(boot); err != nil {
			return err
		}
		if err := fn(t); err != nil || !t.changed {
			return err
		}
		if err := l.saveMachines(t); err != nil {
			return err
		}
		if err := l.save(t); err != nil {
			return err
		}
		return trackWrite(file, func() error {
			if t.allocates {
				if err := unix.Fallocate(int(file.Fd()), unix.FALLOC_FL_KEEP_SIZE, b.Size(), reservedSpace); err != nil {
					return err
				}
			}
			fault.Point("ledger.commit.begin")
			return boltError(b.Commit())
		})
	})
	return t, err
}

// lock waits for the lock until ctx ends. The lock is first come, first served. It is exclusive for readers too: shared locks
// could delay an ADD indefinitely. The file may be deleted at any time, so lock checks that the path still leads to the file
// that it locked; if not, it starts again.
func (l *Ledger) lock(ctx context.Context) (unlock func(), err error) {
	path := filepath.Clean(l.o.RunDir) + ".lock"
	for {
		f, err := fileutil.Open(path, os.O_RDWR|os.O_CREATE, 0o600)
		if errors.Is(err, fs.ErrNotExist) {
			// In some directories, such as /proc, files cannot be created: try only once.
			if err = os.MkdirAll(filepath.Dir(path), 0o755); err == nil {
				f, err = fileutil.Open(path, os.O_RDWR|os.O_CREATE, 0o600)
			}
		}
		if err != nil {
			return nil, err
		}
		if err := fileutil.Lock(ctx, int(f.Fd())); err != nil {
			f.Close()
			if ctx.Err() != nil {
				err = &ipam.LedgerError{Path: l.path(), Msg: "is busy", Err: err, Code: ipam.CodeTryAgainLater}
			}
			return nil, err
		}
		here, err1 := f.Stat()
		there, err2 := os.Stat(path)
		if err1 == nil && err2 == nil && os.SameFile(here, there) {
			return func() { f.Close() }, nil
		}
		f.Close()
	}
}

// create creates a ledger from what Discover finds. cause is the error of the transaction that found no usable ledger.
func (l *Ledger) create(boot string, cause error) error {
	if err := os.MkdirAll(l.o.RunDir, 0o755); err != nil {
		return err
	}
	// Delete the old file before Discover runs. An ADD in progress, whose link Discover may miss, then notices that the ledger
	// was replaced.
	fresh := l.path() + ".new"
	if errors.Is(cause, ErrCorrupt) {
		_ = os.Rename(l.path(), l.path()+".damaged") // kept for analysis
	}
	for _, path := range []string{l.path(), fresh} {
		if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	found, err := l.o.Discover()
	if err != nil {
		return fmt.Errorf("create ledger: %w", err)
	}
	// The kernel returns a new UUID for each read. crypto/rand would add 0.5 ms to each start.
	id, err := os.ReadFile("/proc/sys/kernel/random/uuid")
	if err != nil {
		return err
	}
	err = withBolt(fresh, os.O_RDWR|os.O_CREATE|os.O_EXCL, func(db *bbolt.DB, file *os.File) error {
		return trackWrite(file, func() error {
			return db.Update(func(b *bbolt.Tx) error {
				for _, name := range buckets {
					if _, err := b.CreateBucket(name); err != nil {
						return err
					}
				}
				t := l.newTx(b)
				return errors.Join(l.restore(t, found), t.put(bucketMeta, keyBoot, []byte(boot)), t.put(bucketMeta, keyID, bytes.TrimSpace(id)))
			})
		})
	})
	fault.Point("ledger.create.filled")
	if err == nil {
		err = os.Rename(fresh, l.path())
	}
	if err != nil {
		if !errors.Is(err, fs.ErrExist) { // else it belongs to another process
			_ = os.Remove(fresh) // if this fails, the next attempt does it
		}
		return fmt.Errorf("create ledger: %w", err)
	}
	fault.Point("ledger.create.renamed")
	if errors.Is(cause, ErrCorrupt) || len(found) > 0 {
		l.o.Logf("underlay: rebuilt ledger %s from %d interfaces of running containers: %v", l.path(), len(found), cause)
	}
	return nil
}

// replacedFunc returns a function that reports whether path no longer leads to the ledger file of this transaction.
func (t *tx) replacedFunc(path string) (func() bool, error) {
	// Open the file by its descriptor, because the path may already lead to another file. An open file keeps its inode number.
	fd, err := unix.Open(fmt.Sprintf("/proc/self/fd/%d", t.file.Fd()), unix.O_PATH|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	file := os.NewFile(uintptr(fd), path) // closed by the garbage collector
	return func() bool {
		var here, there unix.Stat_t
		return unix.Fstat(int(file.Fd()), &here) != nil || unix.Stat(path, &there) != nil || here.Dev != there.Dev || here.Ino != there.Ino
	}, nil
}

// explain wraps an error in a LedgerError, with a hint if there is one. Errors that have a CNI code
// are returned unchanged.
func (l *Ledger) explain(err error) error {
	var coded interface{ CNICode() uint }
	if err == nil || errors.As(err, &coded) {
		return err
	}
	e := &ipam.LedgerError{Path: l.path(), Msg: "cannot be used", Err: err}
	switch {
	case errors.Is(err, unix.ENOSPC), errors.Is(err, unix.EDQUOT):
		e.Msg, e.Hint = "cannot be written", "free space on the file system of "+l.o.RunDir
	case errors.Is(err, unix.EROFS), errors.Is(err, fs.ErrPermission):
		e.Msg = "cannot be written"
	case errors.Is(err, bolterrors.ErrTimeout):
		e.Msg, e.Code = "is busy", ipam.CodeTryAgainLater
	case errors.Is(err, errNotOnHost):
		e.Msg, e.Code = "does not exist", ipam.CodeTryAgainLater
	}
	return e
}
