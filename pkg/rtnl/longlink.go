package rtnl

import (
	"cmp"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	vnetns "github.com/vishvananda/netns"
	"golang.org/x/sys/unix"
)

// maxLink is more than the longest description of a link: the data of its driver and its alternative names may have
// 64 KiB each.
const maxLink = 160 << 10

// longLinks lists the links after the library has failed with EINVAL, which it does at an answer of more than 64 KiB.
// A container with CAP_NET_ADMIN can make its link that long. Without this function, it could keep the ledger from
// being rebuilt, and so all containers of the host from starting.
func (h *Handle) longLinks() ([]netlink.Link, error) {
	if err := h.reopenLibrary(); err != nil {
		return nil, err
	}
	return read(h, func(*netlink.Handle) ([]netlink.Link, error) { return dumpLongLinks(h.raw) })
}

// reopenLibrary replaces the handle of the library, whose socket has the rest of an answer.
func (h *Handle) reopenLibrary() error {
	fd, err := h.Netns()
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	library, err := netlink.NewHandleAt(vnetns.NsHandle(fd), unix.NETLINK_ROUTE)
	if err != nil {
		return err
	}
	_ = library.SetStrictCheck(true) // as in Open
	h.closing.Lock()
	defer h.closing.Unlock()
	if h.netlink != nil {
		h.netlink, library = library, h.netlink
	}
	library.Close()
	return nil
}

func dumpLongLinks(raw *nl.SocketHandle) (links []netlink.Link, failed error) {
	req := nl.NewNetlinkRequest(unix.RTM_GETLINK, unix.NLM_F_DUMP)
	req.Seq = atomic.AddUint32(&raw.Seq, 1)
	req.AddData(nl.NewIfInfomsg(unix.AF_UNSPEC))
	req.AddData(u32(unix.IFLA_EXT_MASK, nl.RTEXT_FILTER_VF)) // without a mask, the kernel leaves long links out
	raw.Socket.Lock()
	defer raw.Socket.Unlock()
	if err := raw.Socket.Send(req); err != nil {
		return nil, err
	}
	for {
		messages, err := receive(raw.Socket, make([]byte, maxLink)) // the links refer to the buffer
		if errors.Is(err, unix.EINVAL) {
			failed = unix.EMSGSIZE // read on, so that the socket can be used again
		} else if err != nil {
			return nil, err
		}
		for _, m := range messages {
			if m.Header.Seq != req.Seq {
				continue
			}
			if m.Header.Flags&unix.NLM_F_DUMP_INTR != 0 {
				failed = netlink.ErrDumpInterrupted
			}
			if m.Header.Type != unix.RTM_NEWLINK { // NLMSG_DONE or NLMSG_ERROR
				return links, cmp.Or(result(m), failed)
			}
			l, err := deserializeLink(m.Data)
			links, failed = append(links, l), cmp.Or(failed, err)
		}
	}
}

// deserializeLink does not panic, as the library does at a list of source MACs that overflows its attribute.
func deserializeLink(b []byte) (l netlink.Link, err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("the description of a link is invalid: %v", p)
		}
	}()
	return netlink.LinkDeserialize(nil, b)
}
