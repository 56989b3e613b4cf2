package rtnl

import (
	"errors"
	"slices"
	"syscall"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// Message is a notification of the kernel.
type Message struct {
	Type uint16 // unix.RTM_...
	Body []byte
	// Port is that of the socket whose request has caused a notification, if the kernel tells it.
	Port uint32
}

// RtMsg is the fixed part of a message about a route; nil if it is truncated.
func (m Message) RtMsg() *nl.RtMsg {
	if len(m.Body) < unix.SizeofRtMsg {
		return nil
	}
	return nl.DeserializeRtMsg(m.Body)
}

// IfAddrmsg is the fixed part of a message about an address; nil if it is truncated.
func (m Message) IfAddrmsg() *nl.IfAddrmsg {
	if len(m.Body) < unix.SizeofIfAddrmsg {
		return nil
	}
	return nl.DeserializeIfAddrmsg(m.Body)
}

// Link is the link that a message is about.
func (m Message) Link() (Link, error) {
	if len(m.Body) < unix.SizeofIfInfomsg {
		return Link{}, errors.New("the message about a link is truncated")
	}
	from, err := netlink.LinkDeserialize(nil, m.Body)
	if err != nil {
		return Link{}, err
	}
	l := toLink(from)
	attrs, err := nl.ParseRouteAttr(m.Body[unix.SizeofIfInfomsg:])
	l.NotifyPeers = slices.ContainsFunc(attrs, func(a syscall.NetlinkRouteAttr) bool {
		return a.Attr.Type == unix.IFLA_EVENT && nl.NativeEndian().Uint32(a.Value) == unix.IFLA_EVENT_NOTIFY_PEERS
	})
	return l, err
}
