package migrations

import (
	"context"
	"errors"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// ErrNoPort is wrapped by the errors of Ports about an attachment that has none.
var ErrNoPort = guard.ErrNoEndpoint

// Ports are the ports of machines on this host, with the methods of guard.Guard.
type Ports interface {
	IsActive(ipam.AttachmentID) (bool, error)
	SetActive(a ipam.AttachmentID, active bool) error
	SetMigrating(a ipam.AttachmentID, migrating bool) error
	Close()
}

// OpenGuard returns the ports of package guard.
func OpenGuard(ctx context.Context, runDir string) (Ports, error) {
	h, err := rtnl.Open()
	if err != nil {
		return nil, err
	}
	g, err := guard.Open(ctx, runDir)
	if err != nil && !errors.Is(err, guard.ErrNotLoaded) { // the first ADD records its attachment before it loads the programs
		h.Close()
		return nil, err
	}
	return guardPorts{g, h}, nil
}

type guardPorts struct {
	guard *guard.Guard // nil if it is not loaded
	host  *rtnl.Handle
}

// at calls f with the index of an attachment's host end.
func (p guardPorts) at(a ipam.AttachmentID, f func(index int) error) error {
	end, err := p.host.LinkByName(link.HostVethName(a.String()))
	if p.guard == nil || errors.Is(err, rtnl.ErrNotFound) {
		return ErrNoPort
	}
	if err != nil {
		return err
	}
	return f(end.Index)
}

func (p guardPorts) IsActive(a ipam.AttachmentID) (active bool, err error) {
	err = p.at(a, func(index int) (err error) { active, err = p.guard.IsActive(index); return err })
	return active, err
}

func (p guardPorts) SetActive(a ipam.AttachmentID, active bool) error {
	return p.at(a, func(index int) error { return p.guard.SetActive(index, active) })
}

func (p guardPorts) SetMigrating(a ipam.AttachmentID, migrating bool) error {
	return p.at(a, func(index int) error { return p.guard.SetMigrating(index, migrating) })
}

func (p guardPorts) Close() {
	if p.guard != nil {
		p.guard.Close()
	}
	p.host.Close()
}
