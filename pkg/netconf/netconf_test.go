package netconf

import (
	"bytes"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
)

// TestConfiguration: the plugins of each type. Pods can limit their bandwidth, CRI-O sends no GC, and hostPort works on
// the primary network.
func TestConfiguration(t *testing.T) {
	t.Parallel()
	const (
		link   = "capabilities: {ips: true, mac: true, bandwidth: true}, "
		routed = "type: underlay-hostgw, capabilities: {bandwidth: true}, "
		ipam   = "ipam: {type: underlay, pool: p, poolAnnotation: true}"
		except = "allowedAddresses: [192.0.2.250/32], allowedMACs: ['52:54:00:00:00:00/24'], allowedEtherTypes: ['0x88cc']"
	)
	for _, tt := range []struct{ name, spec, plugins string }{
		{"macvlan without addresses", "type: Macvlan, macvlan: {parent: eth1, mode: VEPA}",
			"{type: underlay-macvlan, " + link + "master: eth1, mode: vepa}"},
		{"macvlan with its node", "type: Macvlan, ipam: {pool: p}, macvlan: {parent: eth1, vlan: 7, hostAccess: true, services: {extraRanges: [10.96.0.0/16]}, acceptRA: true}",
			"{type: underlay-macvlan, " + link + "master: eth1, vlan: 7, hostAccess: true, services: true, acceptRA: true, " + ipam + "}"},
		{"DHCP", "type: Macvlan, ipam: {dhcp: {request: [{option: '42'}], provide: [{option: user-class, value: a}]}}",
			"{type: underlay-macvlan, " + link + "ipam: {type: underlay, dhcp: {request: [{option: '42'}], provide: [{option: user-class, value: a}]}}}"},
		{"macvlan source", "type: Macvlan, macvlan: {mode: Source, sourceMACs: ['02:00:00:00:00:01'], bcQueueLen: 9}",
			"{type: underlay-macvlan, " + link + "mode: source, sourceMACs: ['02:00:00:00:00:01'], bcqueuelen: 9}"},
		{"macvlan passthru", "type: Macvlan, macvlan: {mode: Passthru, noPromisc: true}",
			"{type: underlay-macvlan, " + link + "mode: passthru, nopromisc: true}"},
		{"guard", "type: Macvlan, guard: {" + except + "}", "{type: underlay-macvlan, " + link + "guard: true, " + except + "}"},
		{"common settings", "type: Macvlan, mtu: 1400, macPrefix: '02:42', conflictDetection: Thorough, dns: {domain: example.org}",
			"{type: underlay-macvlan, " + link + "mtu: 1400, macPrefix: '02:42', conflictDetection: thorough, dns: {domain: example.org}}"},
		{"ipvlan", "type: IPVlan, ipam: {pool: p}, conflictDetection: Disabled, ipvlan: {parent: eth1, mode: L3S, flag: Private}",
			"{type: underlay-ipvlan, " + link + "master: eth1, mode: l3s, flag: private, conflictDetection: 'off', " + ipam + "}"},
		{"hostgw", "type: HostGW, ipam: {pool: p}, guard: {}", "{" + routed + "ipMasq: true, guard: true, " + ipam + "}"},
		{"hostgw with a bridge", "type: HostGW, ipam: {pool: p}, hostgw: {ipMasq: false, bridge: br0}", "{" + routed + "bridge: br0, " + ipam + "}"},
		{"vxlan", "type: VXLAN, ipam: {pool: p}, mtu: 1400",
			"{" + routed + "ipMasq: true, mtu: 1400, " + ipam + "}, {type: underlay-vxlan, mode: routed, mtu: 1400}"},
		{"segment", "type: Segment, mtu: 1400, segment: {vni: 7, parent: eth1, vlan: 9}, guard: {" + except + "}",
			"{type: underlay-vxlan, mode: segment, vni: 7, port: 8472, master: eth1, vlan: 9, mtu: 1400}, {type: underlay-macvlan, " + link + "guard: true, " + except + "}"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			check := func(conf []byte, plugins string) {
				t.Helper()
				var got, want any
				if err := yaml.Unmarshal([]byte("{cniVersion: 1.0.0, name: lan, disableGC: true, plugins: ["+plugins+"]}"), &want); err != nil {
					t.Fatal(err)
				}
				if err := yaml.Unmarshal(conf, &got); err != nil {
					t.Fatal(err)
				}
				if diff := cmp.Diff(want, got); diff != "" {
					t.Errorf("(-want +got):\n%s", diff)
				}
			}
			n := datastoretest.Network("lan", tt.spec)
			plugins := strings.Replace(tt.plugins, "capabilities:", "networkRevision: '"+Revision(n)+"', capabilities:", 1)
			check(Secondary(n), plugins)
			if (n.Spec.Macvlan != nil || n.Spec.IPVlan != nil) && !n.HasServices() { // the primary network has them without asking
				plugins = strings.Replace(tt.plugins, "capabilities:", "services: true, networkRevision: '"+Revision(n.AsPrimary())+"', capabilities:", 1)
			}
			check(Primary(n), plugins+", {type: underlay-portmap, capabilities: {portMappings: true}}")
		})
	}
}

// TestRevision: the revision changes exactly with the settings that running containers do not follow.
func TestRevision(t *testing.T) {
	t.Parallel()
	const lan, pods = "type: Macvlan, ipam: {pool: p}, macvlan: {parent: eth1", "type: VXLAN, ipam: {pool: p}"
	for _, tt := range []struct {
		before, after string
		outdated      bool
	}{
		{lan + "}", lan + "}, guard: {}", true},
		{lan + "}", lan + ", mode: Private}", true},
		{lan + "}", lan + "0}", true},
		{lan + "}", lan + ", vlan: 7}", true},
		{lan + "}", lan + "}, mtu: 1400", true},
		{lan + "}", lan + ", services: {}}", true},
		{pods, "type: VXLAN, ipam: {pool: q}", true},
		{pods, pods + ", vxlan: {ipMasq: false}", true},
		{"type: Segment, segment: {vni: 7}", "type: Segment, segment: {vni: 8}", true},
		{lan + ", services: {}}", lan + ", services: {extraRanges: [10.96.0.0/12]}}", false},
		{lan + "}", lan + "}, nodeSelector: {}, namespaceSelector: {}, conflictDetection: Thorough", false},
		{pods, pods + ", vxlan: {directRouting: true, ipMasq: true}", false},
	} {
		if got := Revision(datastoretest.Network("n", tt.before)) != Revision(datastoretest.Network("n", tt.after)); got != tt.outdated {
			t.Errorf("from {%s} to {%s}: outdated is %v", tt.before, tt.after, got)
		}
	}
}

// TestEveryField: each field of the specification changes the configuration, unless only the agent needs it.
func TestEveryField(t *testing.T) {
	t.Parallel()
	ofAgent := []string{"Tenant", "NamespaceSelector", "NodeSelector", "HostGW.ViaRouters", "VXLAN.Tunnel", "VXLAN.DirectRouting",
		"Macvlan.OnParent.Services.ExtraRanges", "IPVlan.OnParent.Services.ExtraRanges"}
	members := []string{"Macvlan", "IPVlan", "HostGW", "VXLAN", "Segment"}
	for _, member := range members {
		n := datastoretest.Network("lan", "type: "+member)
		spec := reflect.ValueOf(&n.Spec).Elem()
		for _, f := range reflect.VisibleFields(spec.Type()) {
			if f.Name == member || f.Name != "Type" && !slices.Contains(members, f.Name) {
				checkField(t, &n, f.Name, spec.FieldByIndex(f.Index), ofAgent)
			}
		}
	}
}

// checkField sets a field of n, or each field below it, and reports those that leave the configuration as it was.
func checkField(t *testing.T, n *datastore.Network, path string, v reflect.Value, except []string) {
	t.Helper()
	if slices.Contains(except, path) {
		return
	}
	conf := func() []byte { return bytes.ReplaceAll(Secondary(*n), []byte(Revision(*n)), nil) }
	before := conf()
	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			checkField(t, n, path+"."+v.Type().Field(i).Name, v.Field(i), except)
		}
		return
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		if v.Elem().Kind() == reflect.Struct {
			checkField(t, n, path, v.Elem(), except)
			return
		}
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
	case reflect.String:
		v.SetString("x")
	case reflect.Bool:
		v.SetBool(true)
	default:
		v.SetInt(1)
	}
	if bytes.Equal(before, conf()) {
		t.Errorf("type %s: %s does not reach the configuration", n.Spec.Type, path)
	}
}
