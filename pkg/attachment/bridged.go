package attachment

import (
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Bridged is the LinkType of a veth pair whose host end is a port of a bridge. The bridge has the gateways of IPAM.
type Bridged struct {
	Veth
	// Bridge is the name of the bridge.
	Bridge string
}

// Create implements LinkType.
func (Bridged) Create(h *rtnl.Handle, t link.Target) (int, error) { return link.Veth{}.Create(h, t) }

func (b Bridged) withGuard() LinkType                         { return guardedVeth{wrapped: wrapped{b}} }
func (b Bridged) hostInterface(a *attempt) (rtnl.Link, error) { return a.parentNL.LinkByName(b.Bridge) }

// conflictDetection is off, but the neighbours on the bridge get announcements.
func (Bridged) conflictDetection(*call, parent) (string, bool) { return DetectOff, true }

func (b Bridged) checkHost(c *call, h *rtnl.Handle, _ parent) (rtnl.Link, error) {
	l, err := c.checkHostVeth(h)
	if err != nil {
		return l, err
	}
	bridge, err := h.LinkByName(b.Bridge)
	port, portErr := h.BridgePort(l.Index)
	if err != nil || portErr != nil || l.Master != bridge.Index || !port.Hairpin {
		return l, cni.CheckErrorf("the host's end of the veth pair: %q is not a port of bridge %q, or is not in hairpin mode", l.Name, b.Bridge)
	}
	return l, nil
}
