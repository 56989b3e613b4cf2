package e2etest

import (
	"encoding/json"
	"fmt"
	"maps"
	"testing"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// Keys are configuration keys that add to those of Conf or replace them.
type Keys map[string]any

// Conf returns a network configuration for a host, of type macvlan unless more sets
// another type. The two hosts have separate ledgers and no datastore, so each has its own
// ranges: .10-.19 on h1, .20-.29 on h2.
func Conf(t *testing.T, h *lab.Host, more Keys) string {
	t.Helper()
	tens := h.Name[1:]
	conf := Keys{
		"cniVersion": "1.1.0", "name": "lan", "type": "macvlan", "master": lab.Parent,
		"ipam": json.RawMessage(`{"type": "underlay", "ranges": [
			[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.` + tens + `0", "rangeEnd": "192.0.2.` + tens + `9"}],
			[{"subnet": "2001:db8::/64", "rangeStart": "2001:db8::` + tens + `0", "rangeEnd": "2001:db8::` + tens + `9"}]]}`),
	}
	maps.Copy(conf, more)
	text, err := json.Marshal(conf)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// Merged returns the keys of both. Those of b replace those of a, which must not be nil.
func Merged(a, b Keys) Keys {
	all := maps.Clone(a)
	maps.Copy(all, b)
	return all
}

// Absent stands for a missing key.
const Absent = ""

// WithHostAccess is Conf with hostAccess.
func WithHostAccess(t *testing.T, h *lab.Host) string { return Conf(t, h, Keys{"hostAccess": true}) }

// HostgwConf is a configuration of hostgw for a host, with the host's own blocks of 10.5.0.0/16
// and fd05::/48.
func HostgwConf(t *testing.T, h *lab.Host, more Keys) string {
	t.Helper()
	own := h.Name[1:]
	conf := Keys{
		"cniVersion": "1.1.0", "name": "pods", "type": "hostgw", "master": lab.Parent,
		"ipam": json.RawMessage(`{"type": "underlay", "ranges": [[{"subnet": "10.5.` + own + `.0/24"}], [{"subnet": "fd05:0:0:` + own + `::/64"}]]}`),
	}
	maps.Copy(conf, more)
	text, err := json.Marshal(conf)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// HostgwModes are the two ways to connect a container to its host.
var HostgwModes = map[string]Keys{"routed": nil, "bridge": {"bridge": "ul0"}}

// IPAMKeys returns an ipam object.
func IPAMKeys(object string) Keys {
	return Keys{"ipam": json.RawMessage(`{"type": "underlay", ` + object + `}`)}
}

// SubnetKeys returns an ipam object with one subnet.
func SubnetKeys(more string) Keys { return IPAMKeys(`"subnet": "192.0.2.0/24", ` + more) }

// MAC1 is a locally administered MAC address.
const MAC1 = "02:00:00:00:00:01"

// IpvlanConf is Conf for the ipvlan plugin. In l3 and l3s mode the addresses are in a subnet
// that is routed to the host, because the links do not respond to ARP.
func IpvlanConf(t *testing.T, h *lab.Host, mode, flag string, more Keys) string {
	t.Helper()
	conf := Keys{"type": "ipvlan", "mode": mode, "flag": flag}
	if mode != "l2" {
		conf["ipam"] = IPAMBehind(h)
	}
	maps.Copy(conf, more)
	return Conf(t, h, conf)
}

// IPAMBehind returns the IPAM configuration with the subnets that are routed to a host.
func IPAMBehind(h *lab.Host) json.RawMessage {
	v4, v6 := subnetsBehind(h)
	return json.RawMessage(fmt.Sprintf(`{"type": "underlay", "ranges": [
		[{"subnet": "%s0/24", "rangeStart": "%[1]s10", "rangeEnd": "%[1]s29"}],
		[{"subnet": "%[2]s/64", "rangeStart": "%[2]s10", "rangeEnd": "%[2]s29"}]]}`, v4, v6))
}

// subnetsBehind returns the prefixes that are routed to a host.
func subnetsBehind(h *lab.Host) (v4, v6 string) {
	if h.Name == "h1" {
		return "198.51.100.", "2001:db8:1::"
	}
	return "203.0.113.", "2001:db8:2::"
}

// OneAddress returns an ipam object whose pool has one IPv4 address.
func OneAddress(more string) json.RawMessage {
	return json.RawMessage(`{"type": "underlay", "subnet": "192.0.2.0/24", "rangeStart": "192.0.2.10", "rangeEnd": "192.0.2.10"` + more + `}`)
}

// HostLocal is an ipam object for host-local, with the ranges that Conf gives h1.
var HostLocal = Keys{"type": "host-local", "ranges": json.RawMessage(`[
	[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.10", "rangeEnd": "192.0.2.19"}],
	[{"subnet": "2001:db8::/64", "rangeStart": "2001:db8::10", "rangeEnd": "2001:db8::19"}]]`)}
