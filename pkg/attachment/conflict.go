package attachment

import (
	"context"
	"fmt"
	"net/netip"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/acd"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// replyTime is how long fast conflict detection waits for replies to its probe. Most of
// it passes while addresses and routes are added.
const replyTime = 500 * time.Microsecond

// replyTimeRequested is the same for addresses that were explicitly requested. They may belong to any machine, also
// to one that replies slowly.
const replyTimeRequested = 200 * time.Millisecond

// conflictError is returned if another machine or another link on the parent uses an
// allocated address, or the MAC derived from it.
type conflictError struct{ conflicts []ipam.Conflict }

func (e *conflictError) Error() string {
	c := e.conflicts[0]
	return fmt.Sprintf("address %s is in use on the network: %s", c.Address, c.Reason)
}

// CNICode is cni.CodeConflict.
func (e *conflictError) CNICode() uint { return cni.CodeConflict }

func conflictOf(found []acd.Conflict, err error) error {
	if err != nil || len(found) == 0 {
		return err
	}
	e := &conflictError{}
	for _, c := range found {
		e.conflicts = append(e.conflicts, ipam.Conflict{Address: c.Addr, Reason: fmt.Sprintf("%s answers for it", c.MAC)})
	}
	return e
}

// needsProber reports whether the link probes for its addresses or announces them.
func (a *attempt) needsProber() bool { return a.announces && len(a.linkAddrs) > 0 }

// openProberOnParent opens the prober for a link whose replies arrive there, in the namespace of the
// parent. If the link shares the parent's MAC, it also sends the probe, from the parent,
// because the kernel queues broadcasts of the link, which would delay the probe.
func (a *attempt) openProberOnParent() error {
	if err := a.openProber(a.lower); err != nil || !a.linkType.sharesMAC() {
		return err
	}
	return a.probe()
}

// probeFromLink sends the probe from the link, unless openProberOnParent has sent it. Announcements
// always leave from the link.
func (a *attempt) probeFromLink() (err error) {
	own := rtnl.Link{Name: a.req.IfName, Index: a.index, MAC: a.linkMAC}
	if a.linkType.repliesOnParent() {
		err = a.prober.SendFrom(own)
	} else {
		err = a.openProber(own)
	}
	if err != nil || !a.probedAt.IsZero() {
		return err
	}
	return a.probe()
}

// openProber starts to receive what other users of the addresses send, on an interface of the
// thread's namespace.
func (a *attempt) openProber(on rtnl.Link) (err error) {
	addrs := make([]netip.Addr, len(a.linkAddrs))
	for i, p := range a.linkAddrs {
		addrs[i] = p.Addr()
	}
	if a.prober, err = acd.Open(on, addrs); err == nil {
		a.prober.IgnoreProbesFrom(a.lower.MAC) // the agent sends probes from this MAC, and a guarded container receives them
	}
	return err
}

func (a *attempt) closeProber() {
	if a.prober != nil {
		_ = a.prober.Close()
	}
}

// probe sends one probe for each address, unless conflict detection is off.
func (a *attempt) probe() error {
	if a.detection == DetectOff {
		return nil
	}
	a.probedAt = time.Now()
	return a.prober.Probe()
}

// checkConflicts returns a conflictError if a reply to the probe has arrived. Thorough
// detection first sends more probes, and waits for replies.
func (a *attempt) checkConflicts(ctx context.Context) error {
	switch a.detection {
	case DetectThorough:
		return conflictOf(a.prober.FullProbe(ctx))
	case DetectFast:
		return conflictOf(a.prober.Conflicts(0))
	}
	return nil
}

// announce announces the addresses to the neighbours. Before that, fast detection waits for
// the rest of the reply time, and returns a conflictError if a reply to the probe arrives.
func (a *attempt) announce() error {
	if a.prober == nil {
		return nil
	}
	if a.detection == DetectFast {
		wait := replyTime
		if len(a.ips) > 0 {
			wait = replyTimeRequested
		}
		if err := conflictOf(a.prober.Conflicts(wait - time.Since(a.probedAt))); err != nil {
			return err
		}
	}
	return a.prober.Announce()
}
