// Command macvlan is the CNI main plugin for macvlan interfaces: containers get a MAC and
// addresses of their own on the network of the parent interface. conf/docs/reference/macvlan.md describes its
// configuration.
package main

import (
	"fmt"
	"net"
	"os"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/link"
)

func main() { os.Exit(attachment.Plugin("macvlan", load).Main()) }

// config is a network configuration of type macvlan. It has all keys of the reference
// plugin, with the same meaning.
type config struct {
	attachment.Config
	// Mode is bridge, private, vepa, passthru or source; "" means bridge.
	Mode string `json:"mode"`
	// BCQueueLen is the length of the parent's queue for broadcasts, in packets; 0 leaves
	// the kernel's default.
	BCQueueLen uint32 `json:"bcqueuelen"`
	// SourceMACs are the senders that source mode receives from.
	SourceMACs []string `json:"sourceMACs"`
	// NoPromisc: a passthru link does not put its parent into promiscuous mode.
	NoPromisc bool `json:"nopromisc"`
}

func load(stdin []byte) (*attachment.Config, error) {
	c := &config{}
	err := cni.Decode(stdin, c) // it decodes the other keys, too
	if c.Mode == "" {
		c.Mode = link.ModeBridge
	}
	sources, serr := c.validate()
	if err == nil {
		err = serr
	}
	c.PluginLinkType = attachment.Macvlan{
		Macvlan: link.Macvlan{Mode: c.Mode, BCQueueLen: c.BCQueueLen, NoPromisc: c.NoPromisc, SourceMACs: sources},
	}
	return &c.Config, err
}

// validate returns SourceMACs, parsed.
func (c *config) validate() (sources []net.HardwareAddr, err error) {
	switch {
	case !link.IsMacvlanMode(c.Mode):
		return nil, cni.ConfigErrorf("mode: %q is not one of bridge, private, vepa, passthru, source", c.Mode)
	case len(c.SourceMACs) > 0 && c.Mode != link.ModeSource:
		return nil, cni.ConfigErrorf("sourceMACs: needs mode source, and mode is %s", c.Mode)
	case c.NoPromisc && c.Mode != link.ModePassthru:
		return nil, cni.ConfigErrorf("nopromisc: needs mode passthru, and mode is %s", c.Mode)
	}
	for i, s := range c.SourceMACs {
		mac, err := ipam.ParseMAC(fmt.Sprintf("sourceMACs[%d]", i), s)
		if err != nil {
			return nil, err
		}
		sources = append(sources, mac)
	}
	return sources, nil
}
