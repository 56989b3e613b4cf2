package guard

import (
	"errors"
	"fmt"
	"slices"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"
)

// ErrNoEndpoint is returned if the programs do not know a host end.
var ErrNoEndpoint = errors.New("the eBPF programs do not know the link")

// endpoint returns the entry of a host end. The error wraps ErrNoEndpoint if there is none.
func (g *Guard) endpoint(index int) (bpfEndpoint, error) {
	e, ok, err := lookup[bpfEndpoint](g.maps.Endpoints, uint32(index))
	if !ok && err == nil {
		err = fmt.Errorf("guard: link %d: %w", index, ErrNoEndpoint)
	}
	return e, err
}

// machine is endpoint for the port of a virtual machine.
func (g *Guard) machine(index int) (bpfEndpoint, error) {
	e, err := g.endpoint(index)
	if err == nil && e.Flags&bpfFlagMACHINE == 0 {
		err = fmt.Errorf("guard: link %d is not the port of a virtual machine", index)
	}
	return e, err
}

// beginPort writes the first state of the port of a machine.
func (g *Guard) beginPort(w *writer, index uint32, standby bool) {
	if !standby {
		w.delete(g.maps.PassivePorts, index)
		return
	}
	w.put(g.maps.PassivePorts, index, &bpfPassive{State: bpfPassiveStateSTANDBY})
	w.put(g.maps.Activities, index, &bpfActivity{AllGroups: true}) // the guest has joined its groups on another host
}

// SetMigrating says whether a machine has a standby port on another host. While it has, its active port yields when the machine's RARP
// comes from the parent. The error wraps ErrNoEndpoint if the port is gone.
func (g *Guard) SetMigrating(index int, migrating bool) error {
	e, err := g.machine(index)
	if err != nil || migrating == (e.Flags&bpfFlagMIGRATING != 0) {
		return err
	}
	e.Flags ^= bpfFlagMIGRATING
	return put(g.maps.Endpoints, uint32(index), &e, ebpf.UpdateExist)
}

// SetActive makes the port of a machine active, or a standby, if the programs have not seen the machine move. A port that becomes active
// sends the machine's RARP, for which the thread has to be in the host's network namespace. The error wraps ErrNoEndpoint if the port is gone.
func (g *Guard) SetActive(index int, active bool) error {
	e, err := g.machine(index)
	if err != nil {
		return err
	}
	if !active {
		return put(g.maps.PassivePorts, uint32(index), &bpfPassive{State: bpfPassiveStateSTANDBY}, ebpf.UpdateAny)
	}
	if err = g.maps.PassivePorts.Delete(uint32(index)); errors.Is(err, ebpf.ErrKeyNotExist) {
		return nil
	}
	if err == nil {
		err = announce(e)
	}
	if err != nil {
		return fmt.Errorf("guard: activate link %d: %w", index, err)
	}
	return nil
}

// IsActive reports whether an endpoint sends and receives on this host, as a container always does. The error wraps ErrNoEndpoint if it
// is gone.
func (g *Guard) IsActive(index int) (bool, error) {
	if _, err := g.endpoint(index); err != nil {
		return false, err
	}
	_, passive, err := lookup[bpfPassive](g.maps.PassivePorts, uint32(index))
	return !passive && err == nil, err
}

// announcement returns the RARP by which a hypervisor tells the switches where a MAC is.
func announcement(mac []byte) []byte {
	return slices.Concat([]byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff}, mac, []byte{0x80, 0x35, 0, 1, 8, 0, 6, 4, 0, 3},
		mac, make([]byte, 4), mac, make([]byte, 4+18)) // with the padding
}

// announce sends the announcement of a machine by its parent.
func announce(e bpfEndpoint) error {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	err = unix.Sendto(fd, announcement(e.Mac[:]), 0, &unix.SockaddrLinklayer{Ifindex: int(e.Parent), Protocol: swap(unix.ETH_P_RARP)})
	if errors.Is(err, unix.ENETDOWN) { // a switch forgets the MACs of a port that is down
		return nil
	}
	return err
}
