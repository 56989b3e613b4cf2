package leases

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/kubevirt"
)

// In a live migration, both nodes have the lease of the machine, and that with the active port renews it. The target cannot ask the
// server before the switch-over, so it takes the lease from the NodeState of the source. A tenant could forge an annotation of a pod.

// errPassive is returned for a virtual machine that runs on the other node of its migration.
var errPassive = errors.New("the virtual machine runs on another node")

// maxPublished is the limit of the schema.
const maxPublished = 512

func checkActive(g *guard.Guard, index int) error {
	active, err := g.IsActive(index)
	if err == nil && !active {
		return errPassive
	}
	return err
}

// publish returns the leases of the machines among some attachments. A renewal does not change them.
func publish(status *state.Status, all []ipam.AttachmentRecord) (out []v1alpha1.MachineLease) {
	for _, a := range all {
		l := a.Lease
		if a.Machine.IsZero() || !l.IsBound() {
			continue
		}
		if len(out) == maxPublished {
			status.Problem("TooManyMachineLeases", fmt.Sprintf("the virtual machine %s cannot migrate: more than %d interfaces of machines on this node have a DHCP lease",
				a.Machine.Name, maxPublished), "migrate other machines first")
			break
		}
		m := v1alpha1.MachineLease{Instance: a.Machine.UID, Interface: a.Attachment.IfName, MAC: l.Client.MAC, Address: l.Address.String(),
			Server: l.Server.String(), Seconds: int32(l.End.Sub(l.Since) / time.Second), MTU: int32(l.MTU)}
		for _, r := range l.Routes[:len(l.Routes)-len(l.Client.Routes)] {
			m.Routes = append(m.Routes, v1alpha1.LeasedRoute{Dst: r.Dst.String(), GW: r.GW.String()})
		}
		out = append(out, m)
	}
	return out
}

// SourceIn returns Config.Source for a cluster.
func SourceIn(cluster *kube.Client, store datastore.Client) func(context.Context, ipam.Machine) (string, []v1alpha1.MachineLease, error) {
	return func(ctx context.Context, m ipam.Machine) (string, []v1alpha1.MachineLease, error) {
		namespace, name, _ := strings.Cut(m.Name, "/")
		vmi, err := kube.Get[kubevirt.Instance](ctx, cluster, kubevirt.InstanceResource, namespace, name)
		if err != nil {
			return "", nil, err
		}
		s, err := store.NodeState(ctx, datastore.NodeID(vmi.Status.Node()))
		return vmi.Status.Node(), s.Status.MachineLeases, err
	}
}

// inherit returns the lease of a standby.
func (t *Task) inherit(ctx context.Context, a ipam.AttachmentRecord) (*ipam.Lease, error) {
	for {
		node, all, err := t.Source(ctx, a.Machine)
		i := slices.IndexFunc(all, func(m v1alpha1.MachineLease) bool {
			return m.Instance == a.Machine.UID && m.Interface == a.Attachment.IfName && m.MAC == a.Lease.Client.MAC
		})
		if i >= 0 {
			return leaseOf(all[i], a.Lease.Client)
		}
		if err == nil {
			err = fmt.Errorf("node %s, on which it runs, has no lease for the MAC %s; see there: underlayctl status", node, a.Lease.Client.MAC)
		}
		select {
		case <-time.After(firstWait):
		case <-ctx.Done():
			return nil, fmt.Errorf("ipam.dhcp: the virtual machine %s cannot migrate: %w", a.Machine.Name, err)
		}
	}
}

func leaseOf(m v1alpha1.MachineLease, c ipam.DHCPClient) (*ipam.Lease, error) {
	l := &ipam.Lease{Client: c, MTU: int(m.MTU)}
	err := errors.Join(l.Address.UnmarshalText([]byte(m.Address)), l.Server.UnmarshalText([]byte(m.Server)))
	for _, text := range m.Routes {
		var r ipam.Route
		err = errors.Join(err, r.Dst.UnmarshalText([]byte(text.Dst)), r.GW.UnmarshalText([]byte(text.GW)))
		if r.GW == netip.IPv4Unspecified() {
			r.Scope = onLink()
		} else if r.Dst.Bits() == 0 && !l.Gateway.IsValid() {
			l.Gateway = r.GW
		}
		l.Routes = append(l.Routes, r)
	}
	l.Routes = append(l.Routes, c.Routes...)
	setHalfOver(l, time.Duration(m.Seconds)*time.Second)
	return l, err
}

// setHalfOver sets the times of a lease that another node renews: half of it is left, and this node rebinds as soon as it is active.
func setHalfOver(l *ipam.Lease, length time.Duration) {
	l.Since = time.Now().Add(-length / 2).UTC()
	l.Renew, l.Rebind, l.End = l.Since, l.Since, l.Since.Add(length)
}

// follow keeps the lease of a passive port from ending, so that a server that is away at the switch-over does not cut the machine off.
func (t *Task) follow(ctx context.Context, a ipam.AttachmentRecord) error {
	l := *a.Lease
	length := l.End.Sub(l.Since)
	if time.Until(l.End) > length/4 {
		return nil
	}
	setHalfOver(&l, length)
	if err := t.withPort(ctx, a, func(g *guard.Guard, index int) error { return g.ExtendLease(index, l.Server, l.End) }); err != nil {
		return err
	}
	return t.Ledger.SetLease(ctx, a, &l)
}
