package underlayctl

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
)

// whereaboutsPool is an IPPool of whereabouts, or a list of them: what kubectl prints.
type whereaboutsPool struct {
	Kind     string            `json:"kind"`
	Items    []whereaboutsPool `json:"items"`
	Metadata struct {
		Name string `json:"name"`
	} `json:"metadata"`
	Spec struct {
		Range string `json:"range"`
		// Allocations by the offset of the address from the first one of Range.
		Allocations map[string]struct {
			ID     string `json:"id"`
			PodRef string `json:"podref"`
			IfName string `json:"ifname"`
		} `json:"allocations"`
	} `json:"spec"`
}

// parseWhereabouts reads IPPools as `kubectl get ippools.whereabouts.cni.cncf.io -o json` prints them. name is that of the file, for
// errors, and pools are the names of the IPPools to read; without any there must be only one.
func parseWhereabouts(name string, b []byte, pools []string) ([]foreignAddress, error) {
	var doc whereaboutsPool
	if err := json.Unmarshal(b, &doc); err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	list := []whereaboutsPool{doc}
	if doc.Kind == "List" || doc.Kind == "IPPoolList" || doc.Items != nil {
		list = doc.Items
	}
	for _, want := range pools {
		if !slices.ContainsFunc(list, func(p whereaboutsPool) bool { return p.Metadata.Name == want }) {
			return nil, fmt.Errorf("%s: there is no IPPool %q", name, want)
		}
	}
	if len(pools) == 0 && len(list) != 1 {
		var names []string
		for _, p := range list {
			names = append(names, p.Metadata.Name)
		}
		return nil, fmt.Errorf("%s: there are %d IPPools; choose those of the network with --ippool: %s", name, len(list), strings.Join(names, ", "))
	}
	var entries []foreignAddress
	for _, p := range list {
		if len(pools) > 0 && !slices.Contains(pools, p.Metadata.Name) {
			continue
		}
		if p.Kind != "" && p.Kind != "IPPool" {
			return nil, fmt.Errorf("%s: %q is not an IPPool", name, p.Kind)
		}
		more, err := p.entries()
		if err != nil {
			return nil, err
		}
		entries = append(entries, more...)
	}
	return entries, nil
}

func (p *whereaboutsPool) entries() (entries []foreignAddress, err error) {
	subnet, err := netip.ParsePrefix(p.Spec.Range)
	if err != nil {
		return nil, fmt.Errorf("IPPool %s: range: %w", p.Metadata.Name, err)
	}
	for offset, a := range p.Spec.Allocations {
		at := fmt.Sprintf("IPPool %s, allocation %s", p.Metadata.Name, offset)
		n, err := strconv.ParseUint(offset, 10, 63)
		if err != nil {
			return nil, fmt.Errorf("%s is not the number of an address", at)
		}
		addr, ok := addToAddr(subnet.Addr(), n)
		if !ok || !subnet.Contains(addr) {
			return nil, fmt.Errorf("%s is outside of %s", at, p.Spec.Range)
		}
		if err := checkPrintable(a.ID); err != nil {
			return nil, fmt.Errorf("%s: id: %w", at, err)
		}
		for what, s := range map[string]string{"ifname": a.IfName, "podref": a.PodRef} {
			if s == "" {
				continue
			}
			if err := checkPrintable(s); err != nil {
				return nil, fmt.Errorf("%s: %s: %w", at, what, err)
			}
		}
		entries = append(entries, foreignAddress{Addr: addr.Unmap(), ContainerID: a.ID, IfName: a.IfName, Owner: a.PodRef, Position: at})
	}
	slices.SortFunc(entries, func(a, b foreignAddress) int { return a.Addr.Compare(b.Addr) })
	return entries, nil
}

// addToAddr returns the address that is n after a, unless there is none.
func addToAddr(a netip.Addr, n uint64) (netip.Addr, bool) {
	b := a.AsSlice()
	for i := len(b) - 1; i >= 0 && n > 0; i-- {
		n += uint64(b[i])
		b[i] = byte(n)
		n >>= 8
	}
	out, ok := netip.AddrFromSlice(b)
	return out, ok && n == 0
}
