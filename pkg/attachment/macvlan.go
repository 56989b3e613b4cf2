package attachment

import (
	"fmt"

	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// Macvlan is the LinkType of a macvlan link, which has a MAC of its own on the network of its parent. In mode passthru
// it is the only link there, and has the parent's MAC unless another is requested.
type Macvlan struct {
	link.Macvlan
	onParent
}

// Kind implements LinkType.
func (Macvlan) Kind() string { return "macvlan" }

// Diff implements LinkType. It ignores the list of source MACs, which `underlayctl` changes while the link exists.
func (m Macvlan) Diff(l rtnl.Link) string {
	if l.Mode != m.Mode {
		return fmt.Sprintf("is in mode %s, not %s", l.Mode, m.Mode)
	}
	return ""
}

func (m Macvlan) validate(c *call) error {
	if m.Mode == link.ModeBridge {
		return m.validateKeys(c, "")
	}
	return m.validateKeys(c, fmt.Sprintf("needs mode bridge: in mode %s, the parent forwards no packets between the host shim and containers", m.Mode))
}

func (m Macvlan) withGuard() LinkType {
	g := guardedOnParent{replaces: m, mode: m.Mode}
	if m.Mode == link.ModePassthru || m.Mode == link.ModeSource {
		g.refusal = fmt.Sprintf("not supported with mode %s; use bridge, private or vepa", m.Mode)
	}
	return g
}

func (m Macvlan) inheritsMAC() bool     { return m.Mode == link.ModePassthru }
func (m Macvlan) repliesOnParent() bool { return m.Mode == link.ModeSource }

func (Macvlan) prepareLink(a *attempt, _ bool) (link.Target, error) {
	return a.prepareChild(link.Macvlan{Mode: link.ModeBridge}.Create)
}
