// Command ipvlan is the CNI main plugin for ipvlan interfaces: containers get addresses of
// their own on the network of the parent interface, and share its MAC. conf/docs/reference/ipvlan.md describes
// its configuration.
package main

import (
	"os"

	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/link"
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
	c.PluginLinkType = attachment.Ipvlan{Ipvlan: link.Ipvlan{Mode: c.Mode, Flag: c.Flag}}
	return &c.Config, err
}
