package guard

import (
	"errors"
	"fmt"
	"maps"
	"math/bits"
	"net"
	"net/netip"
	"slices"
	"time"
	"unsafe"

	"github.com/cilium/ebpf"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
)

// flowTableSize returns how many flows the host has room for: one for each 16 KiB of its memory, rounded down to a power of two, and at
// least 262,144. An empty table takes 16 bytes for each, and a flow about 300 more.
var flowTableSize = func() uint32 {
	var host unix.Sysinfo_t
	_ = unix.Sysinfo(&host)
	n := min(max(uint64(host.Totalram)*uint64(host.Unit)>>14, 1<<18), 1<<26)
	return 1 << (bits.Len64(n) - 1)
}

// Flows returns how many flows the containers of the host have, and how many the table has room for.
func (g *Guard) Flows() (count, limit int, err error) {
	count, err = g.flowsOf(0)
	return count, int(g.maps.Flows.MaxEntries()), err
}

// flowsOf returns how many flows an endpoint has; all endpoints for index 0.
func (g *Guard) flowsOf(index uint32) (sum int, err error) {
	count, _, err := lookup[bpfFlowCount](g.maps.FlowCounts, index)
	for _, n := range count.Flows {
		sum += int(n)
	}
	return sum, err
}

// recheckFlows has the policies decide again on each flow, at its next packet.
func (g *Guard) recheckFlows() error {
	revision, _, err := lookup[uint32](g.maps.Counters, bpfCounterREVISION)
	if err != nil {
		return err
	}
	return put(g.maps.Counters, bpfCounterREVISION, revision+1, ebpf.UpdateAny)
}

// restoreFlow adds a flow to the table, or replaces its state.
func (g *Guard) restoreFlow(f bpfSavedFlow) error {
	const ethernetHeader = 14
	frame := append(make([]byte, ethernetHeader), unsafe.Slice((*byte)(unsafe.Pointer(&f)), unsafe.Sizeof(f))...)
	for range 20 { // the kernel refills its reserve of memory in the background
		if verdict, err := g.programs.RestoreFlow.Run(&ebpf.RunOptions{Data: frame}); err != nil || verdict == uint32(netlink.TC_ACT_OK) {
			return err
		}
	}
	return errors.New("the flow table is full")
}

// copyFlows copies the flows of an earlier table, which may be nil, and returns them. It leaves out those that it has copied as they are.
func (g *Guard) copyFlows(from *oldMap, copied map[bpfFlowKey]bpfFlowState) (map[bpfFlowKey]bpfFlowState, error) {
	all := make(map[bpfFlowKey]bpfFlowState)
	if from == nil {
		return all, nil
	}
	return all, from.each(func(key, value []byte) error {
		f := bpfSavedFlow{Key: decode[bpfFlowKey](key), State: decode[bpfFlow](value).State}
		f.State.InFlight = false // the acknowledgement may come before the copy
		if all[f.Key] = f.State; copied[f.Key] == f.State {
			return nil
		}
		return g.restoreFlow(f)
	})
}

// socket is a connected socket of TCP or UDP.
type socket struct {
	protocol      uint16
	local, remote netip.AddrPort
}

// States of sockets; see include/net/tcp_states.h.
const synSent, timeWait, listening = 2, 6, 10

// connections returns the connected sockets of the thread's network namespace, each with its direction: it is inbound if its port has a
// listener.
func connections() (inbound map[socket]bool, err error) {
	addrPort := func(ip net.IP, port uint16) netip.AddrPort {
		addr, _ := netip.AddrFromSlice(ip)
		return netip.AddrPortFrom(addr.Unmap(), port)
	}
	inbound = make(map[socket]bool)
	for protocol, dump := range map[uint16]func(uint8) ([]*netlink.Socket, error){unix.IPPROTO_TCP: netlink.SocketDiagTCP, unix.IPPROTO_UDP: netlink.SocketDiagUDP} {
		ipv4, err1 := dump(unix.AF_INET)
		ipv6, err2 := dump(unix.AF_INET6)
		for _, e := range []error{err1, err2} {
			if e != nil && !errors.Is(e, netlink.ErrDumpInterrupted) {
				err = fmt.Errorf("list the sockets of protocol %d, for which the kernel needs CONFIG_INET_DIAG and CONFIG_INET_UDP_DIAG: %w", protocol, e)
			}
		}
		all, listeners := slices.Concat(ipv4, ipv6), make(map[uint16][]netip.Addr)
		for _, s := range all {
			if s.State == listening || protocol == unix.IPPROTO_UDP && s.ID.DestinationPort == 0 {
				listeners[s.ID.SourcePort] = append(listeners[s.ID.SourcePort], addrPort(s.ID.Source, 0).Addr())
			}
		}
		for _, s := range all {
			c := socket{protocol, addrPort(s.ID.Source, s.ID.SourcePort), addrPort(s.ID.Destination, s.ID.DestinationPort)}
			if c.remote.Port() == 0 || s.State == timeWait || c.remote.Addr().IsLoopback() {
				continue
			}
			inbound[c] = s.State != synSent &&
				slices.ContainsFunc(listeners[c.local.Port()], func(a netip.Addr) bool { return a.IsUnspecified() || a == c.local.Addr() })
		}
	}
	return inbound, err
}

// Seed lets the first policies of running containers apply; see Policies.Seed. It adds the connections of each as flows, on which the policy
// decides at their next packet. open opens the network namespace of an endpoint; if it fails, the policy applies all the same.
//
// To list the sockets of a namespace, the kernel reads those of the whole machine. So Seed begins with no further container after limit,
// and reports whether it is done.
func (g *Guard) Seed(open func(index int) (*netns.NS, error), limit time.Duration) (done bool, err error) {
	all, err := entries[uint32, bpfEndpoint](g.maps.Endpoints)
	maps.DeleteFunc(all, func(_ uint32, e bpfEndpoint) bool { return e.Flags&bpfFlagSEEDING == 0 })
	if err != nil || len(all) == 0 {
		return true, err
	}
	host, err := connections()
	errs, began := []error{err}, time.Now()
	for index, e := range all {
		if ns, err := open(int(index)); err == nil {
			errs = append(errs, g.seedFlows(index, e, ns, host))
			ns.Close()
		} else if !errors.Is(err, netns.ErrGone) {
			errs = append(errs, err)
		}
		e.Flags &^= bpfFlagSEEDING
		errs = append(errs, put(g.maps.Endpoints, index, &e, ebpf.UpdateExist), g.recheckFlows())
		if delete(all, index); time.Since(began) > limit {
			break
		}
	}
	return len(all) == 0, errors.Join(errs...)
}

// seedFlows adds the connections of a container. host are those of the host.
func (g *Guard) seedFlows(index uint32, e bpfEndpoint, ns *netns.NS, host map[socket]bool) error {
	var found map[socket]bool
	listErr := ns.Do(func() (err error) {
		found, err = connections()
		return err
	})
	revision, _, err := lookup[uint32](g.maps.Counters, bpfCounterREVISION)
	w := writer{err}
	for s, inbound := range found {
		if e.Flags&bpfFlagHAS_PREFIXES == 0 && !slices.Contains(e.addresses(), s.local.Addr()) {
			continue
		}
		direction := bpfDirectionEGRESS
		if _, withHost := host[socket{s.protocol, s.remote, s.local}]; inbound && withHost {
			direction = bpfDirectionNODE
		} else if inbound {
			direction = bpfDirectionINGRESS
		}
		w.do(func() error {
			return g.restoreFlow(bpfSavedFlow{
				Key: bpfFlowKey{Index: index, Protocol: s.protocol, Local: toAddress(s.local.Addr()), LocalPort: swap(s.local.Port()),
					Remote: toAddress(s.remote.Addr()), RemotePort: swap(s.remote.Port())},
				State: bpfFlowState{Seen: monotonic(), Revision: revision, Direction: uint8(direction), Answered: true},
			})
		})
	}
	return errors.Join(listErr, w.err)
}
