package ipam

import (
	"encoding/json"
	"math"
	"net/netip"
	"slices"
)

// Route is a route of a container, with the fields of CNI 1.1.
type Route struct {
	Dst netip.Prefix `json:"dst"`
	// GW is the next hop; the zero value means the gateway of the subnet.
	GW       netip.Addr `json:"gw,omitzero"`
	MTU      int        `json:"mtu,omitempty"`
	AdvMSS   int        `json:"advmss,omitempty"`
	Priority int        `json:"priority,omitempty"`
	// Table and Scope are nil for the kernel's default.
	Table *int `json:"table,omitempty"`
	Scope *int `json:"scope,omitempty"`
}

// Equal compares two routes by value.
func (r Route) Equal(o Route) bool {
	same := func(a, b *int) bool { return a == nil && b == nil || a != nil && b != nil && *a == *b }
	tables, scopes := same(r.Table, o.Table), same(r.Scope, o.Scope)
	r.Table, r.Scope, o.Table, o.Scope = nil, nil, nil, nil
	return r == o && tables && scopes
}

// RoutesOf returns the routes of containers with addresses of a cluster pool: those of the pool or, if
// it has none, those of the network configuration. It is an error if both have routes that differ.
func (p Pool) RoutesOf(configured []Route) ([]Route, error) {
	switch {
	case len(p.Routes) == 0:
		return configured, nil
	case len(configured) == 0 || sameRoutes(p.Routes, configured):
		return p.Routes, nil
	}
	// Routes always have a JSON form.
	here, _ := json.Marshal(configured)
	there, _ := json.Marshal(p.Routes)
	return nil, FieldErrorf("ipam.routes", "%s differ from those of pool %q, which are %s; remove them here, or change the pool", here, p.Name, there)
}

// sameRoutes compares lists in any order.
func sameRoutes(a, b []Route) bool {
	return len(a) == len(b) && !slices.ContainsFunc(a, func(r Route) bool { return !slices.ContainsFunc(b, r.Equal) })
}

type routeJSON struct {
	Dst      string `json:"dst"`
	GW       string `json:"gw"`
	MTU      int    `json:"mtu"`
	AdvMSS   int    `json:"advmss"`
	Priority int    `json:"priority"`
	Table    *int   `json:"table"`
	Scope    *int   `json:"scope"`
}

// LoadRoute parses a route in the form of the CNI specification. Errors are *FieldError; path is that of the route.
func LoadRoute(raw json.RawMessage, path string) (Route, error) {
	var j routeJSON
	if err := DecodeStrict(raw, path, &j); err != nil {
		return Route{}, err
	}
	r := Route{MTU: j.MTU, AdvMSS: j.AdvMSS, Priority: j.Priority, Table: j.Table, Scope: j.Scope}
	dst, err := netip.ParsePrefix(j.Dst)
	if err != nil {
		return Route{}, FieldErrorf(path+".dst", "%q is not a prefix such as 0.0.0.0/0", j.Dst)
	}
	if r.Dst = dst.Masked(); r.Dst != dst {
		return Route{}, FieldErrorf(path+".dst", "%s has host bits set; the prefix is %s", dst, r.Dst)
	}
	if dst.Addr().Is4In6() {
		return Route{}, FieldErrorf(path+".dst", "%s is an IPv4 prefix in IPv6 form; write it as IPv4", dst)
	}
	for _, n := range []struct {
		key   string
		value *int
		max   int
	}{
		{"mtu", &j.MTU, math.MaxUint16}, {"advmss", &j.AdvMSS, math.MaxUint16}, {"priority", &j.Priority, math.MaxUint32},
		{"table", j.Table, math.MaxUint32}, {"scope", j.Scope, math.MaxUint8},
	} {
		if n.value != nil && (*n.value < 0 || *n.value > n.max) {
			return Route{}, FieldErrorf(path+"."+n.key, "%d is not between 0 and %d", *n.value, n.max)
		}
	}
	if j.GW != "" {
		if r.GW, err = loadAddr(path+".gw", j.GW); err != nil {
			return Route{}, err
		}
		if r.GW.Is4() != r.Dst.Addr().Is4() {
			return Route{}, FieldErrorf(path+".gw", "%s is of another address family than dst %s", r.GW, r.Dst)
		}
	}
	return r, nil
}
