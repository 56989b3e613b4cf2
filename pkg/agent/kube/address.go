package kube

import (
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
)

// Unreported returns the attachments of guarded pods to their primary network whose addresses the kubelet has not reported, if there
// are policies. The kubelet reports them only when all containers have started; until then, policies on other nodes would not know the pod.
func (p *Policies) Unreported() []ipam.AttachmentRecord { return p.unreported }

func (p *Policies) findUnreported(attachments []ipam.AttachmentRecord) (out []ipam.AttachmentRecord) {
	if !p.summary.primary {
		return nil
	}
	for _, a := range attachments {
		if !a.Shared.Guard || a.Attachment.IfName != client.PrimaryInterface || len(a.Addresses) == 0 {
			continue
		}
		if pod := p.podOf(a); pod.Node != "" && !pod.Ended && len(pod.Addresses) == 0 {
			out = append(out, a)
		}
	}
	return out
}
