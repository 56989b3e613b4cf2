package rtnl

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// filterHandle is the one that SetFilter uses, and also tc and Cilium by default.
const filterHandle = 1

// FilterProgram returns the ID and the name of the eBPF program that SetFilter would replace with priority 1; the ID is 0 if there is none.
func (h *Handle) FilterProgram(index int, egress bool) (id int, name string, err error) {
	filters, err := read(h, func(n *netlink.Handle) ([]netlink.Filter, error) {
		return n.FilterList(ByIndex(index), filterParent(egress))
	})
	if err != nil && !isAny(err, unix.EINVAL, unix.ENOENT) { // else the link has no clsact
		return 0, "", err
	}
	for _, f := range filters {
		if bpf, ok := f.(*netlink.BpfFilter); ok && bpf.Priority == 1 && bpf.Handle == filterHandle {
			return bpf.Id, bpf.Name, nil
		}
	}
	return 0, "", nil
}

func filterParent(egress bool) uint32 {
	if egress {
		return netlink.HANDLE_MIN_EGRESS
	}
	return netlink.HANDLE_MIN_INGRESS
}

// AddClsact gives a link a clsact qdisc, which filters need, unless it has one.
func (h *Handle) AddClsact(index int) error {
	attrs := netlink.QdiscAttrs{LinkIndex: index, Handle: netlink.MakeHandle(0xffff, 0), Parent: netlink.HANDLE_CLSACT}
	// The kernel keeps an existing clsact with its filters, and refuses to replace a qdisc of another kind.
	err := h.Do(func(n *netlink.Handle) error { return n.QdiscReplace(&netlink.Clsact{QdiscAttrs: attrs}) })
	if errors.Is(err, unix.EINVAL) {
		err = cmp.Or(h.checkNoIngress(index), err)
	}
	if err != nil {
		return fmt.Errorf("add clsact to link %d: %w", index, err)
	}
	return nil
}

// checkNoIngress fails if a link has a qdisc of the kind ingress, which has the handle of clsact. It would take a filter
// for egress as one for ingress.
func (h *Handle) checkNoIngress(index int) error {
	qdiscs, err := read(h, func(n *netlink.Handle) ([]netlink.Qdisc, error) { return n.QdiscList(ByIndex(index)) })
	if !slices.ContainsFunc(qdiscs, func(q netlink.Qdisc) bool { return q.Type() == "ingress" }) {
		return err
	}
	l, err := h.LinkByIndex(index)
	return errors.Join(err, fmt.Errorf("it has the qdisc ingress; replace it, which deletes its filters: "+
		"tc qdisc del dev %s ingress && tc qdisc add dev %[1]s clsact", l.Name))
}

// SetFilter attaches an eBPF program of type SCHED_CLS to a link. Filters run in the order of their priorities, from 1 on. It
// atomically replaces the program that SetFilter has attached there with the same priority. The program stays attached as long as
// the link exists.
func (h *Handle) SetFilter(index int, egress bool, priority uint16, name string, program int) error {
	if err := h.AddClsact(index); err != nil {
		return err
	}
	filter := &netlink.BpfFilter{Fd: program, Name: name, DirectAction: true, FilterAttrs: netlink.FilterAttrs{
		LinkIndex: index, Parent: filterParent(egress), Handle: filterHandle, Priority: priority, Protocol: unix.ETH_P_ALL,
	}}
	if err := h.Do(func(n *netlink.Handle) error { return n.FilterReplace(filter) }); err != nil {
		return fmt.Errorf("attach program %s to link %d: %w", name, index, err)
	}
	return nil
}

// DeleteFilter undoes SetFilter.
func (h *Handle) DeleteFilter(index int, egress bool, priority uint16) error {
	filter := &netlink.BpfFilter{FilterAttrs: netlink.FilterAttrs{
		LinkIndex: index, Parent: filterParent(egress), Handle: filterHandle, Priority: priority, Protocol: unix.ETH_P_ALL,
	}, Fd: -1}
	if err := h.Do(func(n *netlink.Handle) error { return n.FilterDel(filter) }); err != nil {
		return fmt.Errorf("delete the filter with priority %d of link %d: %w", priority, index, err)
	}
	return nil
}
