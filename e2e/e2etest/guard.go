package e2etest

import (
	"encoding/json"
	"net"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/link"
	namespace "github.com/underlay-cni/underlay/pkg/netns"
)

// OnlyEgress isolates containers with guard: they may begin connections, and accept none.
func OnlyEgress(t *testing.T, h *lab.Host, all ...*Attachment) {
	t.Helper()
	SetRules(t, h, map[guard.Rule]struct{}{{Policy: 1, Egress: true}: {}}, all...)
}

// SetRules isolates containers with guard, but for what the rules of policy 1 allow.
func SetRules(t *testing.T, h *lab.Host, rules map[guard.Rule]struct{}, all ...*Attachment) {
	t.Helper()
	containers := make(map[int]*Attachment)
	p := guard.Policies{Rules: rules, Endpoints: make(map[int]guard.EndpointPolicy), Seed: true}
	WantOK(t, "policies", h.Do(func() error {
		for _, a := range all {
			var conf struct{ Name string }
			if err := json.Unmarshal([]byte(a.Conf), &conf); err != nil {
				return err
			}
			end, err := net.InterfaceByName(link.HostVethName(ipam.AttachmentID{Network: conf.Name, ContainerID: a.Runtime.ContainerID, IfName: a.Runtime.IfName}.String()))
			if err != nil {
				return err
			}
			containers[end.Index] = a
			p.Endpoints[end.Index] = guard.EndpointPolicy{Network: 1, Policy: 1, Ingress: true, Egress: true}
		}
		g, err := guard.Open(t.Context(), h.RunDir)
		if err != nil {
			return err
		}
		defer g.Close()
		if err := g.SetPolicies(p, nil); err != nil {
			return err
		}
		_, err = g.Seed(func(index int) (*namespace.NS, error) { return namespace.Open(containers[index].Path) }, time.Hour)
		return err
	}))
}
