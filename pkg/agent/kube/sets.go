package kube

import (
	"fmt"
	"slices"
	"strings"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/addressset"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/stream"
)

// maxNames is how many policies a problem names.
const maxNames = 5

// wantSets has the address sets put into the stores that the policies of local pods name, on the networks with guarded pods. It
// returns policy.ErrPending while some are on their way, or the Services.
func (p *Policies) wantSets(attachments []ipam.AttachmentRecord) error {
	stores := make(map[string]*policy.SetStore)
	for _, a := range attachments {
		network := a.Attachment.Network
		if a.Attachment.IfName == client.PrimaryInterface {
			network = ""
		}
		if a.Shared.Guard && stores[network] == nil {
			if stores[network] = p.stores[network]; stores[network] == nil {
				stores[network] = new(policy.SetStore)
			}
		}
	}
	p.stores = stores
	var wants []addressset.Want
	var secondary, egress bool
	for network, store := range stores {
		secondary = secondary || network != ""
		for _, n := range p.policies {
			peers, ok := p.appliesTo(n, network)
			if !ok {
				continue
			}
			var on []string
			if n.Secondary { // the controller knows no former names
				on = n.Networks(p.currentName)
			}
			if scope := n.Scope(on, peers); scope.Selects(p.local[n.GetNamespace()], p.namespaces) {
				egress = egress || scope.Egress && network == ""
				for _, s := range scope.Sets {
					wants = append(wants, addressset.Want{Set: s, Store: store, Policy: n.Object})
				}
			}
		}
	}
	if p.services != nil && !p.services.need(egress && p.needsServices()) {
		return policy.ErrPending
	}
	lack := p.sets.Want(stores[""] != nil, secondary, wants)
	if lack.Wait {
		return policy.ErrPending
	}
	p.reportLack(lack)
	return nil
}

// reportLack adds the problems of policies whose sets are missing.
func (p *Policies) reportLack(lack addressset.Lack) {
	report := func(name, format string, policies []policy.Object, fix string) {
		var names []string
		for _, n := range policies {
			names = append(names, policy.NameOf(n))
		}
		slices.Sort(names)
		if names = slices.Compact(names); len(names) > maxNames {
			names = append(names[:maxNames], "and others")
		}
		if len(names) > 0 {
			p.problems = append(p.problems, api.Problem{Name: name, Message: fmt.Sprintf(format, strings.Join(names, ", ")), Fix: fix})
		}
	}
	report("AddressSetsUnknown", "no controller has sent the address sets of these policies, so their selectors admit no pods of other nodes, "+
		"and their Deny and Pass rules deny all remote addresses: %s", lack.Unknown, stream.Fix)
	report("AddressSetsStale", "no controller sends the changes of the address sets of these policies, so they miss the pods that start "+
		"or end on other nodes: %s", lack.Stale, stream.Fix)
	const tooMuch, fewer = "too many selectors, or too many pods by all of these together, so they admit no pods of other nodes",
		"use fewer selectors in the policies of the namespace, above all of those that select most pods of the cluster"
	report("AddressSetsRefused", "these policies and the others on this node name "+tooMuch+": %s", lack.Refused, fewer)
	for _, n := range lack.Refused {
		p.WarnUnused(n, "AddressSetsRefused", fmt.Sprintf("The policies on node %s name %s; %s", p.client.Node, tooMuch, fewer))
	}
}
