package guard

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
)

// Reason is why packets are dropped.
type Reason struct {
	// Name is the label of the metric.
	Name string
	// Advice says what it means, and names the key that allows such packets, if there is one.
	Advice string
	// Spoofed: the container has tried to pass as another machine.
	Spoofed bool
	// Overload: the packets are allowed, but the host has no room for them.
	Overload bool
}

var reasons = [bpfReasonREASONS]Reason{
	bpfReasonUNKNOWN_SENDER:      {Name: "unknown sender", Advice: "sent before ADD or after DEL"},
	bpfReasonSOURCE_MAC:          {Name: "source MAC", Spoofed: true, Advice: "on macvlan, add another MAC to allowedMACs; for keepalived with use_vmac, add the virtual address to allowedAddresses"},
	bpfReasonSOURCE_ADDRESS:      {Name: "source address", Spoofed: true, Advice: "to allow another address, add it to allowedAddresses"},
	bpfReasonARP_SENDER:          {Name: "ARP sender", Spoofed: true, Advice: "to allow another address or MAC, add it to allowedAddresses or allowedMACs"},
	bpfReasonNEIGHBOUR_DISCOVERY: {Name: "neighbour discovery", Spoofed: true, Advice: "to allow another address, add it to allowedAddresses; a router needs ::/0 there"},
	bpfReasonDHCP_REPLY:          {Name: "DHCP reply", Spoofed: true, Advice: "a DHCP server needs 0.0.0.0/0 in allowedAddresses"},
	bpfReasonROUTER_PROTOCOL: {Name: "router protocol",
		Advice: "VRRP, HSRP and GLBP need the virtual address in allowedAddresses, and VRRP a VRID that no other router has; a multicast querier needs 0.0.0.0/0 or ::/0"},
	bpfReasonPROTOCOL:  {Name: "protocol", Advice: "to allow an EtherType other than ARP and IP, add it to allowedEtherTypes; for a VLAN, use a network with vlan"},
	bpfReasonMALFORMED: {Name: "malformed", Advice: "the headers are incomplete or invalid"},
	bpfReasonOFFLOAD:   {Name: "offload", Spoofed: true, Advice: "the checksum or the segmentation that the packets ask for would change their headers"},
	bpfReasonPOLICY:    {Name: "network policy", Advice: "to find the policy, run: underlayctl trace SOURCE DESTINATION --port PORT"},
	bpfReasonFLOW_TABLE_FULL: {Name: "flow table full", Overload: true,
		Advice: "the container has as many flows as the host has room left for; established ones stay. The table grows with the memory of the host"},
	bpfReasonRATE:            {Name: "rate", Advice: "the container exceeds the egressRate of its bandwidth"},
	bpfReasonBROADCAST_RATE:  {Name: "broadcast rate", Advice: "more than 1,000 broadcasts a second; a multicast group outside 224.0.0.0/24 and ff02::1 has no limit"},
	bpfReasonNO_HOST_ACCESS:  {Name: "host access", Advice: "to allow other addresses than those of the subnets that the host has on the parent, set hostAccess"},
	bpfReasonPRIVATE_MODE:    {Name: "private", Advice: "the host does not forward between containers in mode private; use mode bridge"},
	bpfReasonSPOOFED_ADDRESS: {Name: "spoofed address", Advice: "another machine sends with the address of a container of this host"},
	bpfReasonSPOOFED_MAC:     {Name: "spoofed MAC", Advice: "another machine sends with the MAC of this host or of one of its containers"},
	bpfReasonBACKLOG:         {Name: "backlog", Overload: true, Advice: "the kernel had no room for the copies of broadcasts and multicasts; raise the sysctl " + backlogSysctl},
	bpfReasonPASSIVE:         {Name: "passive port", Advice: "the virtual machine runs on another node, before or after a live migration"},
	bpfReasonPOD_OF_MACHINE:  {Name: "pod of a machine", Advice: "the bridge in the pod of a virtual machine has looked for routers or neighbours, or answered DHCP; the machine is not affected"},
	bpfReasonTENTATIVE:       {Name: "tentative address", Advice: "guard has yet to find that no other station has the link-local address of the virtual machine, or one has it"},
	bpfReasonLEASE_ENDED:     {Name: "lease ended", Advice: "the DHCP lease of the address was not renewed in time; see: underlayctl status"},
}

// Reasons returns why packets are dropped.
func Reasons() []Reason { return reasons[bpfReasonPASS+1:] }

// Drop is the number of packets that were dropped for a reason.
type Drop struct {
	// Index is that of the host end or, if the packets were for no container, of the parent.
	Index  int
	Reason Reason
	Count  uint64
}

// Drops returns the dropped packets of all endpoints.
func (g *Guard) Drops() (all []Drop, err error) {
	counts, err := entries[bpfDropKey, uint64](g.maps.Drops)
	for k, n := range counts {
		if k.Reason < bpfReasonREASONS { // else it is from a newer version
			all = append(all, Drop{Index: int(k.Index), Reason: reasons[k.Reason], Count: n})
		}
	}
	return all, err
}

const backlogSysctl = "net.core.netdev_max_backlog"

// Problems returns what keeps the host from delivering all packets that are allowed, each with the way out.
func (g *Guard) Problems() (problems []string, err error) {
	// Only the first network namespace has the file.
	text, _ := os.ReadFile("/proc/sys/" + strings.ReplaceAll(backlogSysctl, ".", "/"))
	backlog, _ := strconv.Atoi(strings.TrimSpace(string(text)))
	return g.problems(backlog)
}

// problems takes the value of backlogSysctl; 0 if it is not known.
func (g *Guard) problems(backlog int) (problems []string, err error) {
	endpoints, err1 := entries[uint32, bpfEndpoint](g.maps.Endpoints)
	drops, err2 := g.Drops()
	if err := errors.Join(err1, err2); err != nil {
		return nil, err
	}
	members, most := make(map[uint32]int), 0
	for _, e := range endpoints {
		if members[e.Parent]++; e.Parent != 0 {
			most = max(most, members[e.Parent])
		}
	}
	const burst = 64 // frames that a NIC passes on at once; the kernel queues all their copies
	overflowed := slices.ContainsFunc(drops, func(d Drop) bool { return d.Reason == reasons[bpfReasonBACKLOG] })
	if overflowed && backlog < burst*most || backlog != 0 && backlog <= most {
		problems = append(problems, fmt.Sprintf("the kernel queues too few copies of broadcasts and multicasts for the %d containers of a parent; run: sysctl -w %s=%d",
			most, backlogSysctl, burst*most))
	}
	count, limit, err := g.Flows()
	if count >= (limit-limit/16)/2 { // see has_room in flow.h
		problems = append(problems, fmt.Sprintf("the flow table has %d of %d entries, so new flows of the container with the most may be dropped; see: underlayctl guard show CONTAINER", count, limit))
	}
	return problems, err
}
