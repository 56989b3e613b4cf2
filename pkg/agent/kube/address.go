package kube

import (
	"net/netip"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
)

// Unreported returns the attachments of guarded pods to their primary network whose addresses the kubelet has not reported, if there
// are policies. The kubelet reports them only when all containers have started; until then, policies on other nodes would not know the pod.
func (p *Policies) Unreported() []ipam.AttachmentRecord { return p.unreported }

func (p *Policies) findUnreported(attachments []ipam.AttachmentRecord) (out []ipam.AttachmentRecord) {
	if len(p.policies.GetStore().ListKeys())+len(p.cluster.list()) == 0 {
		return nil
	}
	for _, a := range attachments {
		if !a.Shared.Guard || a.Attachment.IfName != client.PrimaryInterface || len(a.Addresses) == 0 {
			continue
		}
		if o, exists, _ := p.pods.GetStore().GetByKey(a.Owner); exists && len(o.(*policyPod).addresses) == 0 {
			out = append(out, a)
		}
	}
	return out
}

// primaryAddresses returns the addresses of a pod on its primary network. Those of new pods are in the annotation. For pods of this node, the ledger
// has them.
func (p *Policies) primaryAddresses(pod *policyPod) []netip.Addr {
	if len(pod.addresses) > 0 || pod.node == p.client.Node {
		return pod.addresses
	}
	var out []netip.Addr
	for _, s := range pod.networks {
		for _, ip := range s.IPs {
			if a, err := netip.ParseAddr(ip); err == nil && s.Default {
				out = append(out, a)
			}
		}
	}
	return out
}
