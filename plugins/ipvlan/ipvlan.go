// Command ipvlan is the CNI main plugin for ipvlan interfaces: containers get addresses of
// their own on the network of the parent interface, and share its MAC. conf/docs/reference/ipvlan.md describes
// its configuration.
package main

import (
	"fmt"
	"os"

	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/link"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

func main() { os.Exit(attachment.Plugin("ipvlan", load).Main()) }

// config is a network configuration of type ipvlan. It has all keys of the reference
// plugin, with the same meaning.
type config struct {
	attachment.Config
	// Mode is l2, l3 or l3s; "" means l2.
	Mode string `json:"mode"`
	// Flag is bridge, private or vepa; "" means bridge.
	Flag string `json:"flag"`
}

func load(stdin []byte) (*attachment.Config, error) {
	c := &config{}
	err := cni.Decode(stdin, c) // it decodes the other keys, too
	if c.Mode == "" {
		c.Mode = link.ModeL2
	}
	if c.Flag == "" {
		c.Flag = link.FlagBridge
	}
	switch {
	case err != nil:
	case !link.IsIpvlanMode(c.Mode):
		err = cni.ConfigErrorf("mode: %q is not one of l2, l3, l3s", c.Mode)
	case !link.IsIpvlanFlag(c.Flag):
		err = cni.ConfigErrorf("flag: %q is not one of bridge, private, vepa", c.Flag)
	case c.MACPrefix != "":
		err = cni.ConfigErrorf("macPrefix: an ipvlan link has the MAC of its parent; a macvlan has its own")
	}
	c.PluginLinkType = c.linkType()
	return &c.Config, err
}

func (c *config) linkType() attachment.LinkType {
	spec := link.Ipvlan{Mode: c.Mode, Flag: c.Flag}
	t := attachment.LinkType{
		Kind:              "ipvlan",
		Create:            spec.Create,
		Diff:              c.diff,
		InheritsMAC:       true,
		ParentMode:        spec.ParentMode(),
		FindOthers:        c.findOthers,
		RepliesOnParent:   c.Mode == link.ModeL2,
		Layer3:            c.Mode != link.ModeL2,
		UsesPrevAddresses: true,
		CreateShim:        spec.Create,
	}
	t.GuardMode = c.Flag
	if c.Mode != link.ModeL2 {
		t.NoGuardReason = fmt.Sprintf("not supported with mode %s; use l2", c.Mode)
	}
	if c.Flag != link.FlagBridge {
		t.NoHostAccessReason = fmt.Sprintf("needs flag bridge: with flag %s, the parent forwards no packets between the host shim and containers", c.Flag)
	}
	return t
}

// findOthers looks for an ipvlan link on the parent. If it has another mode or flag, conflicting describes it; all such links on a parent
// have the same ones.
func (c *config) findOthers(h *rtnl.Handle, parent rtnl.Link) (found bool, conflicting string, err error) {
	l, found, err := link.FindIpvlan(h, parent)
	if err != nil || !found || c.diff(l.Link) == "" {
		return found, "", err
	}
	return true, fmt.Sprintf("%s (%s)", l, link.ParentMode(l.Link)), nil
}

func (c *config) diff(l rtnl.Link) string {
	switch {
	case l.Mode != c.Mode:
		return fmt.Sprintf("is in mode %s, not %s", l.Mode, c.Mode)
	case l.Flag != c.Flag:
		return fmt.Sprintf("has flag %s, not %s", l.Flag, c.Flag)
	}
	return ""
}
