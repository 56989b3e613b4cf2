package nftables

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/mdlayher/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/reconciler"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// ErrUnsupported is returned if the kernel has no nftables.
var ErrUnsupported = errors.New("the kernel has no nftables; it needs the module nf_tables (CONFIG_NF_TABLES_INET)")

// dial opens a netlink socket in ns; nil means the namespace of the calling thread. Calls on the socket do not wait for other
// programs. The caller closes it with CloseLasting.
func dial(ns *netns.NS, more ...nftables.SockOption) (c *nftables.Conn, err error) {
	err = ns.Do(func() error {
		c, err = nftables.New(nftables.AsLasting(), nftables.WithSockOptions(append(more, prepare)...))
		return err
	})
	if errors.Is(err, unix.EPROTONOSUPPORT) {
		return nil, ErrUnsupported
	}
	return c, err
}

// prepare checks a new socket and sets its buffers. It closes the socket after an error.
func prepare(c *netlink.Conn) error {
	// A transaction is one datagram. Each address takes up to 28 bytes, so 5,000 nodes exceed the default of 208 KiB.
	const bufferBytes = 64 << 20
	// The library passes the descriptor to select(2), and would panic.
	const fdSetSize = 1024
	var fd uintptr
	raw, err := c.SyscallConn()
	if err == nil {
		err = errors.Join(raw.Control(func(n uintptr) { fd = n }), c.SetWriteBuffer(bufferBytes), c.SetReadBuffer(bufferBytes))
	}
	if fd >= fdSetSize {
		err = fmt.Errorf("open a socket for nftables: the process has %d files open or more: %w", fdSetSize, unix.EMFILE)
	}
	if err != nil {
		c.Close()
	}
	return err
}

// connect calls f with a socket of dial.
func connect(ns *netns.NS, f func(*nftables.Conn) error) error {
	c, err := dial(ns)
	if err != nil {
		return err
	}
	defer c.CloseLasting()
	return f(c)
}

// inetTables lists the tables of the family inet. The error may be ErrUnsupported.
func inetTables(c *nftables.Conn) ([]*nftables.Table, error) {
	tables, err := c.ListTablesOfFamily(nftables.TableFamilyINet)
	if errors.Is(err, unix.EOPNOTSUPP) || errors.Is(err, unix.EINVAL) { // nfnetlink has no such subsystem
		return nil, ErrUnsupported
	}
	return tables, err
}

// deleteTable adds to the transaction that a table is deleted if it exists.
func deleteTable(c *nftables.Conn, t *nftables.Table) {
	c.AddTable(t) // Linux before 6.3 has no "destroy"
	c.DelTable(t)
}

// addChain adds a chain with its rules to the transaction.
func addChain(c *nftables.Conn, t *nftables.Table, ch chain) {
	added := c.AddChain(&nftables.Chain{Table: t, Name: ch.name, Type: ch.kind, Hooknum: &ch.hook, Priority: &ch.priority})
	for _, r := range ch.rules {
		c.AddRule(&nftables.Rule{Table: t, Chain: added, Exprs: r.exprs, UserData: r.userData()})
		if nat, ok := r.exprs[len(r.exprs)-1].(natByOffset); ok {
			setOffsetFlag(c, nat)
		}
	}
}

// host is the kernel of a namespace. It keeps its socket, which works however many files the process opens later.
type host struct {
	ns   *netns.NS
	conn *nftables.Conn
	port uint32 // of conn
}

func openHost(ns *netns.NS) (*host, error) {
	var port uint32
	c, err := dial(ns, func(c *netlink.Conn) error {
		port = portOf(c)
		return nil
	})
	if err != nil {
		return nil, err
	}
	if _, err := inetTables(c); err != nil {
		return nil, errors.Join(err, c.CloseLasting())
	}
	return &host{ns, c, port}, nil
}

// portOf returns the address of a socket; 0 if it cannot be read.
func portOf(c *netlink.Conn) (port uint32) {
	if raw, err := c.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) {
			if name, err := unix.Getsockname(int(fd)); err == nil {
				port = name.(*unix.SockaddrNetlink).Pid
			}
		})
	}
	return port
}

// Change implements Kernel.
func (h *host) Change(_ context.Context, changes []reconciler.Change[table]) (errs []error, err error) {
	for _, c := range changes {
		errs = append(errs, write(h.conn, c))
	}
	return errs, nil
}

// write makes a change in one transaction.
func write(c *nftables.Conn, change reconciler.Change[table]) error {
	// If this fails, the table has changed meanwhile. A new table works always.
	if change.Op == reconciler.Replace && change.Old.frame == change.New.frame && writeElements(c, change.Old, change.New) {
		return nil
	}
	t := inetTable(name)
	deleteTable(c, t)
	if change.Op == reconciler.Delete {
		return c.Flush()
	}
	c.AddTable(t)
	elements := change.New.without(table{})
	for _, s := range sets() {
		if strings.Contains(change.New.frame, setLine(s.key)) {
			_ = c.AddSet(s.Set, elements[s.key]) // Flush returns the error, too
		}
	}
	for _, ch := range chains() {
		if strings.Contains(change.New.frame, ch.line()) {
			addChain(c, t, ch)
		}
	}
	return c.Flush()
}

// writeElements changes the elements of sets in one transaction, and reports whether it has succeeded.
func writeElements(c *nftables.Conn, from, to table) bool {
	if from.elements == to.elements { // they may be thousands
		from.elements, to.elements = "", ""
	}
	deleted, added, all := from.without(to), to.without(from), to.without(table{})
	if len(deleted[vnis])+len(added[vnis]) > 0 {
		return false // an anonymous set is constant
	}
	for _, s := range sets() {
		switch {
		case len(deleted[s.key])+len(added[s.key]) == 0:
		case s.Interval: // the start and the end of an interval are two elements, which cannot change alone
			c.FlushSet(s.Set)
			_ = c.SetAddElements(s.Set, all[s.key]) // Flush returns the errors, too
		default:
			_ = c.SetDeleteElements(s.Set, deleted[s.key])
			_ = c.SetAddElements(s.Set, added[s.key])
		}
	}
	return c.Flush() == nil
}

// List implements Kernel.
func (h *host) List(context.Context) ([]table, error) {
	t, err := h.conn.ListTableOfFamily(name, nftables.TableFamilyINet)
	if errors.Is(err, unix.ENOENT) {
		return nil, nil
	}
	var content table
	if err == nil {
		content, err = read(h.conn, t)
	}
	if err != nil {
		return nil, fmt.Errorf("read table inet %s: %w", name, err)
	}
	return []table{content}, nil
}

// read reads our chains and sets by their names: a list would include the thousands of other tables. What we never create
// makes the result differ from any Ruleset.
func read(c *nftables.Conn, t *nftables.Table) (table, error) {
	var frame []string
	objects, vniName := uint32(0), ""
	for _, want := range chains() {
		ch, err := c.ListChain(t, want.name)
		if errors.Is(err, unix.ENOENT) {
			continue
		} else if err != nil {
			return table{}, err
		}
		objects++
		rules, err := c.GetRules(t, ch)
		if errno := unix.Errno(0); errors.As(err, &errno) {
			return table{}, err
		}
		// Any other error means that the library cannot decode a rule, which is not ours then.
		if err != nil || ch.Hooknum == nil || ch.Policy == nil || *ch.Policy != nftables.ChainPolicyAccept {
			frame = append(frame, "foreign chain\n")
			continue
		}
		frame = append(frame, chainLine(ch.Name, ch.Type, *ch.Hooknum, *ch.Priority))
		for _, r := range rules {
			frame = append(frame, ruleLine(r.UserData))
			for _, e := range r.Exprs {
				if l, ok := e.(*expr.Lookup); ok && strings.HasPrefix(l.SetName, anonymous) {
					vniName = l.SetName
				}
			}
		}
	}
	elements := make(map[string][]nftables.SetElement)
	for _, s := range sets() {
		if s.key == vnis {
			if s.Name = vniName; vniName == "" {
				continue
			}
		}
		all, err := c.GetSetElements(s.Set)
		if errors.Is(err, unix.ENOENT) {
			continue
		} else if err != nil {
			return table{}, err
		}
		if !s.Anonymous {
			objects++
		}
		if frame = append(frame, setLine(s.key)); !s.Dynamic {
			elements[s.key] = all
		}
	}
	// Use counts chains, named sets, counters and the like. A flag may be dormant.
	if t.Use != objects || t.Flags != 0 {
		frame = append(frame, "foreign objects or flags\n")
	}
	return newTable(frame, elements), nil
}

// groupNFTables is NFNLGRP_NFTABLES of linux/netfilter/nfnetlink.h.
const groupNFTables = 7

// Watch implements Kernel. It leaves out our own changes.
func (h *host) Watch(ctx context.Context, notify func(reconciler.Event)) error {
	return rtnl.Watch(ctx, h.ns.Fd(), unix.NETLINK_NETFILTER, []int{groupNFTables}, func(m rtnl.Message) {
		if (m.Port != h.port || m.Port == 0) && isAboutTable(m) {
			notify(reconciler.Ours)
		}
	}, func() { notify(reconciler.Environment) })
}

// Close implements Kernel.
func (h *host) Close() { _ = h.conn.CloseLasting() }

// WatchBlockingChains calls changed at the start, and whenever FindBlockingChains may find other
// chains, until ctx ends. The kernel does not notify of legacy iptables.
func WatchBlockingChains(ctx context.Context, ns *netns.NS, changed func()) error {
	return rtnl.Watch(ctx, ns.Fd(), unix.NETLINK_NETFILTER, []int{groupNFTables}, func(m rtnl.Message) {
		switch int(m.Type) - unix.NFNL_SUBSYS_NFTABLES<<8 {
		case unix.NFT_MSG_DELTABLE, unix.NFT_MSG_NEWCHAIN, unix.NFT_MSG_DELCHAIN, unix.NFT_MSG_NEWRULE, unix.NFT_MSG_DELRULE:
			if !isAboutTable(m) {
				changed()
			}
		}
	}, changed)
}

// isAboutTable reports whether a message may be about our table. All messages name a table in
// attribute 1 (linux/netfilter/nf_tables.h), but for those that end a transaction.
func isAboutTable(m rtnl.Message) bool {
	const sizeofNfgenmsg = 4
	if m.Type == unix.NFNL_SUBSYS_NFTABLES<<8|unix.NFT_MSG_NEWGEN {
		return false
	}
	if len(m.Body) < sizeofNfgenmsg {
		return true
	}
	attrs, err := nl.ParseRouteAttr(m.Body[sizeofNfgenmsg:])
	return err != nil || slices.ContainsFunc(attrs, func(a syscall.NetlinkRouteAttr) bool {
		return a.Attr.Type == unix.NFTA_TABLE_NAME && unix.ByteSliceToString(a.Value) == name
	})
}

// WatchDeletedTables calls deleted at the start, and whenever a table of the calling thread's namespace may have been
// deleted, until ctx ends.
func WatchDeletedTables(ctx context.Context, deleted func()) error {
	return rtnl.Watch(ctx, -1, unix.NETLINK_NETFILTER, []int{groupNFTables}, func(m rtnl.Message) {
		if int(m.Type) == unix.NFNL_SUBSYS_NFTABLES<<8|unix.NFT_MSG_DELTABLE {
			deleted()
		}
	}, deleted)
}
