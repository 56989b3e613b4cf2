package ipam

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
)

// Codes of DHCP options (RFC 2132).
const (
	OptionHostName = 12
	OptionClientID = 61
)

// DHCP is the object ipam.dhcp of a configuration, checked. Its keys are those of the reference plugin dhcp.
type DHCP struct {
	request []int
	provide []providedOption
}

type providedOption struct {
	code           uint8
	value, fromArg string
}

// loadDHCP reads ipam.dhcp. object is ipam as a whole.
func loadDHCP(object, raw json.RawMessage, runtimeRanges [][]json.RawMessage) (*DHCP, error) {
	var keys map[string]json.RawMessage
	_ = json.Unmarshal(object, &keys) // it was decoded before
	if len(runtimeRanges) > 0 {
		return nil, FieldErrorf("runtimeConfig.ipRanges", "cannot be combined with ipam.dhcp: the server chooses the address")
	}
	for key := range keys {
		if !slices.Contains([]string{"type", "dhcp", "routes", "resolvConf", "dataDir"}, key) {
			return nil, FieldErrorf("ipam."+key, "cannot be combined with ipam.dhcp: the server chooses the address")
		}
	}
	var j struct {
		Request []json.RawMessage `json:"request"`
		Provide []json.RawMessage `json:"provide"`
	}
	if err := DecodeStrict(raw, "ipam.dhcp", &j); err != nil {
		return nil, err
	}
	d := &DHCP{}
	// Mask, classless routes, routers, name servers, domain, MTU, search list. RFC 3442 wants the routes before the routers.
	defaults := []int{1, 121, 3, 6, 15, 26, 119}
	for i, raw := range j.Request {
		var o struct {
			Option      string `json:"option"`
			SkipDefault bool   `json:"skipDefault"`
		}
		path := fmt.Sprintf("ipam.dhcp.request[%d]", i)
		if err := DecodeStrict(raw, path, &o); err != nil {
			return nil, err
		}
		if o.SkipDefault {
			defaults = defaults[:1] // an address is of no use without its mask
		}
		if o.Option == "" {
			continue
		}
		code, err := parseOption(path, o.Option)
		if err != nil {
			return nil, err
		}
		d.request = append(d.request, int(code))
	}
	d.request = append(defaults, d.request...)
	for i, raw := range j.Provide {
		var o struct {
			Option  string `json:"option"`
			Value   string `json:"value"`
			FromArg string `json:"fromArg"`
		}
		path := fmt.Sprintf("ipam.dhcp.provide[%d]", i)
		if err := DecodeStrict(raw, path, &o); err != nil {
			return nil, err
		}
		code, err := parseOption(path, o.Option)
		switch {
		case err != nil:
			return nil, err
		case code == 50 || code >= 52 && code <= 57:
			return nil, FieldErrorf(path+".option", "%d belongs to the protocol, and is set by the agent; remove it", code)
		case len(o.Value) > maxOption:
			return nil, FieldErrorf(path+".value", "is longer than %d bytes", maxOption)
		}
		d.provide = append(d.provide, providedOption{code, o.Value, o.FromArg})
	}
	return d, nil
}

// maxOption is the length of the longest value of an option, in bytes.
const maxOption = 255

func parseOption(path, name string) (uint8, error) {
	names := map[string]uint8{"subnet-mask": 1, "routers": 3, "host-name": OptionHostName, "vendor-class-identifier": 60,
		"dhcp-client-identifier": OptionClientID, "user-class": 77}
	if code, ok := names[name]; ok {
		return code, nil
	}
	code, err := strconv.ParseUint(name, 10, 8)
	if err != nil || code == 0 || code == 255 {
		return 0, FieldErrorf(path+".option", "%q is neither a number from 1 to 254 nor one of subnet-mask, routers, host-name, "+
			"vendor-class-identifier, dhcp-client-identifier, user-class", name)
	}
	return uint8(code), nil
}

// DHCPIdentity is who asks for a lease.
type DHCPIdentity struct {
	// Owner is that of DHCPClient. Name is the host name, as the runtime has it.
	Owner, Name string
	// ID is the same each time that the interface returns, and differs from that of any other on the network.
	ID string
	// MAC, if it was requested, identifies the client instead: some servers find a reservation only by the client identifier.
	MAC net.HardwareAddr
}

// Client returns the client of an interface, without what depends on its link. args has the pairs of CNI_ARGS.
func (d *DHCP) Client(who DHCPIdentity, args map[string]string) (DHCPClient, error) {
	// The first byte is the hardware type; 0 for none (RFC 2132, section 9.14). The end of an ID differs most.
	id := "\x00" + who.ID[max(0, len(who.ID)-maxOption+1):]
	if who.MAC != nil {
		id = "\x01" + string(who.MAC)
	}
	c := DHCPClient{Owner: who.Owner, Request: d.request, Provide: map[uint8][]byte{OptionHostName: []byte(hostName(who.Name))}}
	for _, o := range d.provide {
		value := cmp.Or(args[o.fromArg], o.value)
		if len(value) > maxOption {
			return c, FieldErrorf("ipam.dhcp.provide", "%s of CNI_ARGS is longer than %d bytes", o.fromArg, maxOption)
		}
		if o.code == OptionClientID && value != "" {
			id = "\x00" + value[:min(len(value), maxOption-1)]
		}
		c.Provide[o.code] = []byte(value)
	}
	c.Provide[OptionClientID] = []byte(id)
	return c, nil
}

// hostName returns a name as one label of DNS (RFC 1123, section 2.1).
func hostName(name string) string {
	name, _, _ = strings.Cut(name, ".")
	name = strings.Map(func(r rune) rune {
		if r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z' || r >= '0' && r <= '9' {
			return r
		}
		return '-'
	}, name)
	return strings.Trim(name[:min(len(name), 63)], "-")
}
