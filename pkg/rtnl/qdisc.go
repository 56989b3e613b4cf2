package rtnl

import (
	"fmt"
	"math"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// SetRate limits what a link sends, with a token bucket filter (tc-tbf). rate is in bytes per second, burst in bytes. Runtimes
// request bursts of up to 2 GB, so SetRate limits them to 100 ms at this rate. Packets are dropped if they would wait 25 ms longer
// than a burst takes.
//
// The library's Tbf gives the burst as a time, of which the kernel takes 4 s at most. Below 3 kbit/s, no packet of
// 1,500 bytes would pass.
func (h *Handle) SetRate(index int, rate, burst uint64) error {
	const (
		ethernet  = 1         // TC_LINKLAYER_ETHERNET: the kernel needs no table of rates
		minBurst  = 128 << 10 // the largest packet of TCP segmentation offload twice; smaller bursts would split it (as in pkg/guard/bpf/rate.h)
		handle    = 1 << 16
		perSecond = 40         // periods of 25 ms
		root      = 0xffffffff // TC_H_ROOT
	)
	burst = min(max(min(burst, rate/10), minBurst, rate/200), math.MaxInt32)
	options := nl.NewRtAttr(nl.TCA_OPTIONS, nil)
	limit := min(rate/perSecond+burst, math.MaxInt32)
	parameters := nl.TcTbfQopt{Rate: nl.TcRateSpec{Linklayer: ethernet, Rate: uint32(min(rate, math.MaxUint32))}, Limit: uint32(limit)}
	options.AddRtAttr(nl.TCA_TBF_PARMS, parameters.Serialize())
	if rate > math.MaxUint32 {
		options.AddRtAttr(nl.TCA_TBF_RATE64, nl.Uint64Attr(rate))
	}
	options.AddRtAttr(nl.TCA_TBF_BURST, nl.Uint32Attr(uint32(burst)))
	req := nl.NewNetlinkRequest(unix.RTM_NEWQDISC, unix.NLM_F_CREATE|unix.NLM_F_REPLACE)
	req.AddData(&nl.TcMsg{Family: unix.AF_UNSPEC, Ifindex: int32(index), Handle: handle, Parent: root})
	req.AddData(nl.NewRtAttr(nl.TCA_KIND, nl.ZeroTerminated("tbf")))
	req.AddData(options)
	if err := h.Execute(req); err != nil {
		return fmt.Errorf("limit the rate of link %d: %w", index, err)
	}
	return nil
}
