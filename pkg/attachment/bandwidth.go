package attachment

// limitBandwidth limits egress by a qdisc on the container's interface, and ingress by one on the host end of the veth pair. A container
// with CAP_NET_ADMIN can remove the first; with guard, the eBPF programs then drop what exceeds the limit by more than 10 per cent.
func (a *attempt) limitBandwidth() error {
	const bits = 8
	b := a.RuntimeConfig.Bandwidth
	if b.EgressRate > 0 {
		if err := a.containerNL.SetRate(a.index, b.EgressRate/bits, b.EgressBurst/bits); err != nil {
			return err
		}
	}
	if b.IngressRate == 0 {
		return nil
	}
	end, err := a.parentNL.LinkByName(HostVethName(a.id))
	if err != nil {
		return err
	}
	return a.parentNL.SetRate(end.Index, b.IngressRate/bits, b.IngressBurst/bits)
}
