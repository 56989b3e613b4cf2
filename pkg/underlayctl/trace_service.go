package underlayctl

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/underlay-cni/underlay/pkg/agent/api"
)

// maxTracedEndpoints limits how many endpoints of a port trace follows.
const maxTracedEndpoints = 8

// traceTranslation is the path of a packet whose destination this host has translated.
type traceTranslation struct {
	// Owner is a Service or a pod, and Port is the one that the client has used, such as "tcp/80".
	Owner string `json:"owner"`
	Port  string `json:"port"`
	// Endpoint is the new destination.
	Endpoint netip.AddrPort `json:"endpoint"`
	Path     packetTrace    `json:"path"`
}

func portOf(t api.Translation) tracePort { return tracePort{traceProtocols[t.Protocol], t.Port} }

// readTranslations asks the agent for those of a destination that is no container.
func (a *app) readTranslations(cmd *cobra.Command, f *traceFacts) {
	if f.from.isForeign() || f.to.record != nil || f.to.node != "" || f.unknown != "" {
		return
	}
	client := a.agent()
	defer client.Close()
	var err error
	if f.translations, err = client.Translations(cmd.Context(), f.to.addr, f.to.path.Local); err != nil {
		f.unknown = fmt.Sprintf("whether %s is an address of a Service: %v", f.to.addr, err)
	}
}

// readMasquerade finds the notice of the agent about the network of the container.
func (f *traceFacts) readMasquerade(problems []api.Problem) {
	for _, p := range problems {
		if p.Name == "ServicesMasqueraded" && f.from.record != nil && strings.HasPrefix(p.Message, fmt.Sprintf("network %q", f.from.record.Attachment.Network)) {
			f.masqueraded = p.Message
		}
	}
}

// traceThroughServices is tracePacket for a destination that this host may translate. read returns the facts for another destination.
func traceThroughServices(f traceFacts, read func(to netip.Addr) (traceFacts, error)) (packetTrace, error) {
	if len(f.translations) == 0 {
		return tracePacket(f), nil
	}
	first := f.translations[0]
	matching := slices.DeleteFunc(slices.Clone(f.translations), func(t api.Translation) bool { return portOf(t) != f.port })
	if f.port == (tracePort{}) && (first.ClusterIP || !f.to.path.Local) { // without a port, an address of the host means the host
		matching = f.translations
	}
	if len(matching) == 0 && !first.ClusterIP {
		return tracePacket(f), nil
	}
	t := packetTrace{From: f.from.addr, To: f.to.addr, Differences: []traceDifference{}, Unknown: f.unknown}
	t.addHop("%s has %s", f.from, f.from.addr)
	switch {
	case !t.checkInterface(f) || !t.checkCarrier(f, f.from):
		return t, nil
	case f.from.parent != "" && (!f.from.sendsToHost || f.from.noHostAccess || f.from.link.Kind != guarded && !f.from.shared.HostAccess):
		return tracePastHost(f), nil
	case len(matching) == 0:
		var ports []string
		for _, other := range f.translations {
			ports = append(ports, fmt.Sprintf("%s/%d", other.Protocol, other.Port))
		}
		t.fail("%s is the cluster IP of %s, which has only %s", f.to.addr, first.Owner, strings.Join(ports, ", "))
		return t, nil
	case !f.decidesAfterNAT && !t.checkPolicy(f, true):
		return t, nil
	}
	t.arrive("this host translates %s", f.to.addr)
	for _, m := range matching {
		if err := t.followEndpoints(m, read); err != nil {
			return t, err
		}
	}
	return t, nil
}

// tracePastHost computes the path of a packet for a Service that does not get to this host. Another machine may have the address, unless
// it is a cluster IP.
func tracePastHost(f traceFacts) packetTrace {
	t, first := tracePacket(f), f.translations[0]
	if f.from.sendsToHost {
		return t
	}
	text := fmt.Sprintf("%s is an address of %s, but the container has no route to it through this host; the Network needs services: {} when the pod "+
		"starts, and the controller has to publish the address: kubectl get serviceaddressset cluster -o yaml", f.to.addr, first.Owner)
	if first.ClusterIP {
		t.fail("%s", text)
	} else {
		t.Notes = append(t.Notes, text)
	}
	return t
}

// followEndpoints adds the paths behind a port. The host chooses any of them, so the packet arrives only if it does on all.
func (t *packetTrace) followEndpoints(m api.Translation, read func(to netip.Addr) (traceFacts, error)) error {
	port := portOf(m)
	if len(m.Endpoints) == 0 {
		t.fail("%s has no ready endpoint for %s that this node may use; see: kubectl describe service", m.Owner, &port)
	}
	if len(m.Endpoints) > maxTracedEndpoints {
		t.Notes = append(t.Notes, fmt.Sprintf("%s has %d endpoints for %s; these are the first %d", m.Owner, len(m.Endpoints), &port, maxTracedEndpoints))
	}
	for _, e := range m.Endpoints[:min(len(m.Endpoints), maxTracedEndpoints)] {
		f, err := read(e.Addr())
		if err != nil {
			return err
		}
		f.port = tracePort{port.protocol, e.Port()}
		path := traceTranslated(f)
		t.Translations = append(t.Translations, traceTranslation{m.Owner, port.String(), e, path})
		t.Reached = t.Reached && path.Reached && len(path.Differences) == 0
	}
	return nil
}

// traceTranslated computes the path of a packet that is in the host, and has got its final destination there.
func traceTranslated(f traceFacts) packetTrace {
	t := packetTrace{From: f.from.addr, To: f.to.addr, Differences: []traceDifference{}}
	if f.from.addr == f.to.addr {
		t.arrive("the container itself, which needs no rule")
		return t
	}
	if f.decidesAfterNAT && !t.checkPolicy(f, true) {
		return t
	}
	if f.from.parent == "" {
		t.follow(f)
	} else {
		t.route(f)
		t.Notes = nil // replies need no route: guard brings them back, or the host masquerades
	}
	if !t.Reached || !t.checkCarrier(f, f.to) || f.from.record == nil {
		return t
	}
	if f.masqueraded != "" {
		t.Unknown = "whether the policies of the server allow it: " + f.masqueraded
	} else {
		t.checkPolicy(f, false)
	}
	return t
}
