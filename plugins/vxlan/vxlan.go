// Command vxlan is the CNI plugin for networks over VXLAN. In mode segment, first in a chain, it creates a tenant's L2 segment, which the
// next plugin puts the container on. In mode routed, it follows another plugin, and connects the interface of that plugin to a network
// whose nodes the agent connects by VXLAN. conf/docs/reference/vxlan.md describes its configuration.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"

	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/attachment"
	"github.com/underlay-cni/underlay/pkg/cni"
)

func main() { os.Exit(plugin().Main()) }

// Values of mode.
const (
	modeSegment = "segment"
	modeRouted  = "routed"
)

// config is a network configuration of type vxlan.
type config struct {
	attachment.Config
	// Mode is one of the constants.
	Mode string `json:"mode"`
	// VNI and UDP port of a segment. Those of a network are compared with the agent's.
	VNI  int `json:"vni"`
	Port int `json:"port"`
	// Tenant, instead of VNI, has the cluster choose the VNI of the segment.
	Tenant string `json:"tenant"`
	// Network that the interface is connected to; "" means Name.
	Network string `json:"network"`
	// DirectRouting is a setting of the network in the cluster; here it is an error.
	DirectRouting json.RawMessage `json:"directRouting"`
}

func plugin() cni.Plugin[*config] {
	either := func(segment, routed func(*config, context.Context, *cni.Request) error) func(context.Context, *cni.Request, *config) error {
		return func(ctx context.Context, req *cni.Request, c *config) error {
			if c.Mode == modeSegment {
				return segment(c, ctx, req)
			}
			return routed(c, ctx, req)
		}
	}
	return cni.Plugin[*config]{
		Name: "vxlan", Load: parse,
		Add: func(ctx context.Context, req *cni.Request, c *config) (*current.Result, error) {
			if c.Mode == modeSegment {
				return c.addSegment(ctx, req)
			}
			return c.addRouted(ctx, req)
		},
		// DEL and GC use the records, whatever the mode.
		Del: func(ctx context.Context, req *cni.Request, c *config) error {
			found, err := c.chained().Del(ctx, req)
			if !found { // the ledger was lost; if this fails, the next GC does it
				if err := c.deleteUnused(ctx); err != nil {
					fmt.Fprintln(os.Stderr, "underlay:", err)
				}
			}
			return err
		},
		GC: func(ctx context.Context, req *cni.Request, c *config) error {
			return errors.Join(c.chained().GC(ctx, req), c.deleteUnused(ctx))
		},
		Check:  either((*config).checkSegment, (*config).checkRouted),
		Status: either((*config).segmentStatus, (*config).routedStatus),
	}
}

func (c *config) chained() attachment.Chained {
	return attachment.Chained{Config: &c.Config, Plugin: "vxlan", DeleteLinks: c.deleteSegment}
}

// parse reads a configuration and checks all that can be checked without looking at the
// host. With an error it returns what it could read.
func parse(stdin []byte) (*config, error) {
	c := &config{}
	if err := cni.Decode(stdin, c); err != nil { // it decodes the other keys, too
		return c, err
	}
	switch c.Mode {
	case modeSegment, modeRouted:
	case "":
		return c, cni.ConfigErrorf("mode: is missing; segment creates an L2 segment, first in a chain, and routed comes after the plugin that creates the interface")
	default:
		return c, cni.ConfigErrorf("mode: %q is not one of segment, routed", c.Mode)
	}
	if err := c.checkOtherKeys(); err != nil {
		return c, err
	}
	switch {
	case c.VNI < 0 || c.VNI > ipam.MaxVNI:
		return c, cni.ConfigErrorf("vni: %d is not a VNI from 1 to %d", c.VNI, ipam.MaxVNI)
	case c.Port < 0 || c.Port > 65535:
		return c, cni.ConfigErrorf("port: %d is not a UDP port from 1 to 65535", c.Port)
	case c.MTU != 0 && c.MTU < attachment.MinMTU:
		return c, cni.ConfigErrorf("mtu: %d is less than the %d that IPv4 needs; 0 takes what VXLAN leaves", c.MTU, attachment.MinMTU)
	case c.VLAN < 0 || c.VLAN > 4094:
		return c, cni.ConfigErrorf("vlan: %d is not a VLAN ID from 1 to 4094", c.VLAN)
	case c.Mode == modeSegment && (c.VNI == 0) == (c.Tenant == ""):
		return c, cni.ConfigErrorf("vni or tenant is required, and not both; vni is 1 to %d", ipam.MaxVNI)
	case c.Tenant != "":
		return c, ipam.ValidateName("tenant", c.Tenant)
	}
	return c, nil
}

// checkOtherKeys refuses keys of the plugin that creates the container's interface, of the other mode, and of the network in the cluster.
func (c *config) checkOtherKeys() error {
	ipamType, err := c.IPAMType()
	segment := c.Mode == modeSegment
	for _, k := range []struct {
		key string
		set bool
	}{
		{"ipam", err != nil || ipamType != ""}, {"linkInContainer", c.LinkInContainer}, {"mac", c.MAC != ""}, {"macPrefix", c.MACPrefix != ""},
		{"hostAccess", c.HostAccess}, {"services", c.Services}, {"conflictDetection", c.ConflictDetection != ""},
		{"directRouting", len(c.DirectRouting) > 0}, {"network", segment && c.Network != ""},
		{"tenant", !segment && c.Tenant != ""}, {"master", !segment && c.Master != ""}, {"vlan", !segment && c.VLAN != 0},
	} {
		if k.set {
			return cni.ConfigErrorf("%s: is not a key of vxlan in mode %s; set it in the plugin that creates the container's interface, or in the network of the cluster", k.key, c.Mode)
		}
	}
	return nil
}

// network is the name of the network that mode routed connects to.
func (c *config) network() string {
	if c.Network != "" {
		return c.Network
	}
	return c.Name
}
