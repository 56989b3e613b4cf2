package cni

import (
	"cmp"
	"fmt"
	"net"
	"os"
	"path"
	"strings"

	"github.com/underlay-cni/underlay/ipam"
)

// DHCPIdentity returns who asks for a lease on a network: a virtual machine, unless that is zero, else the pod or the container.
// mac, unless it is nil, identifies it to the server.
func (r *Request) DHCPIdentity(network string, machine ipam.Machine, mac net.HardwareAddr) ipam.DHCPIdentity {
	who := ipam.DHCPIdentity{Owner: r.ContainerName(), Name: cmp.Or(r.Args.Name, r.ContainerName()), MAC: mac}
	owner := r.Args.Owner
	switch {
	case !machine.IsZero():
		owner = machine.Owner()
		who.Owner, who.Name = owner, path.Base(owner)
	case owner != "":
		who.Name = path.Base(owner)
	default:
		host, _ := os.Hostname() // containers of two hosts may have one name
		owner = host + ":" + cmp.Or(who.Owner, r.ContainerID)
	}
	who.ID = fmt.Sprintf("%s/%s/%s", owner, network, r.IfName)
	return who
}

// DHCPClient returns the client of a configuration with ipam.dhcp, without what depends on its link.
func (r *Request) DHCPClient(conf ipam.Config, who ipam.DHCPIdentity, ips []RequestedIP) (ipam.DHCPClient, error) {
	c, err := conf.DHCP.Client(who, argPairs())
	c.Routes, c.NoRoutes = conf.Routes, conf.Routes != nil && len(conf.Routes) == 0
	for i, ip := range ips {
		if i > 0 || !ip.Addr.Is4() {
			return c, ConfigErrorf("%s: %s: a DHCP server gives an interface one IPv4 address, and no other", ip.Path, ip.Addr)
		}
		c.Requested = ip.Addr
	}
	return c, err
}

// argPairs returns all pairs of CNI_ARGS, also those that Args lacks.
func argPairs() map[string]string {
	pairs := make(map[string]string)
	for pair := range strings.SplitSeq(os.Getenv("CNI_ARGS"), ";") {
		if key, value, _ := strings.Cut(pair, "="); key != "" {
			pairs[key] = value
		}
	}
	return pairs
}
