package hostgw_test

import (
	"encoding/json"
	"maps"
	"net/netip"
	"os"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
)

// podHost returns a host and the links that it has before any container.
func podHost(t *testing.T) (h *lab.Host, before []lab.Link) {
	t.Helper()
	h = e2etest.NewLAN(t).H1
	return h, e2etest.HostLinks(t, h)
}

// GC removes everything that belongs to invalid attachments, and nothing else.
func TestHostgwGC(t *testing.T) {
	t.Parallel()
	for name, more := range e2etest.HostgwModes {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h, before := podHost(t)
			gc := func(valid string) error {
				conf := e2etest.Keys{}
				if valid != e2etest.Absent {
					conf["cni.dev/valid-attachments"] = json.RawMessage(valid)
				}
				_, err := e2etest.Call{Plugin: "hostgw", Verb: "GC"}.Run(t, h, e2etest.HostgwConf(t, h, e2etest.Merged(conf, more)))
				return err
			}
			c1, c2, c3 := e2etest.Attach(t, h, "c1", e2etest.HostgwConf(t, h, more)), e2etest.Attach(t, h, "c2", e2etest.HostgwConf(t, h, more)), e2etest.Attach(t, h, "c3", e2etest.HostgwConf(t, h, more))
			e2etest.WantError(t, gc(e2etest.Absent), e2etest.CodeConfig, "cni.dev/valid-attachments")
			e2etest.PingBoth(t, c1.Station, c2.Station)
			e2etest.Exec(t, h.Namespace, "ip", "netns", "delete", c3.ID) // GC gets no other information about it
			e2etest.WantOK(t, "GC", gc(`[{"containerID": "`+c1.ID+`", "ifname": "eth0"}]`))
			e2etest.WantNoLink(t, c2.Namespace)
			e2etest.WantOK(t, "CHECK", c1.CNI.Check(t.Context(), c1.Conf, c1.Runtime))
			e2etest.Reaches(t, c1.Station, e2etest.HostStation(t, h))
			if held := e2etest.ReadRecords(t, h).Held(); len(held) != 1 || len(held[c1.ID]) != 2 {
				t.Errorf("allocated: %v", held)
			}
			e2etest.WantOK(t, "GC", gc(`[]`))
			e2etest.WantNothing(t, h, before, c1.Namespace, c2.Namespace)
			e2etest.WantNoRules(t, h)
		})
	}
}

// DEL succeeds whatever was deleted before, and leaves nothing.
func TestHostgwDel(t *testing.T) {
	t.Parallel()
	tests := map[string]func(t *testing.T, h *lab.Host, c *e2etest.Attachment){
		"master is gone": func(_ *testing.T, _ *lab.Host, c *e2etest.Attachment) {
			c.Conf = strings.Replace(c.Conf, `"master":"eth1"`, `"master":"gone0"`, 1)
		},
		"bridge is gone": func(t *testing.T, h *lab.Host, _ *e2etest.Attachment) {
			_, _ = h.Exec(t.Context(), "ip", "link", "delete", "ul0") // routed containers have no bridge
		},
		"bridge was renamed": func(_ *testing.T, _ *lab.Host, c *e2etest.Attachment) {
			c.Conf = strings.Replace(c.Conf, `"bridge":"ul0"`, `"bridge":"ul1"`, 1)
		},
		"rules are gone": func(t *testing.T, h *lab.Host, _ *e2etest.Attachment) {
			e2etest.Exec(t, h.Namespace, "nft", "flush", "ruleset")
		},
		"ipMasq was removed": func(_ *testing.T, _ *lab.Host, c *e2etest.Attachment) {
			c.Conf = strings.Replace(c.Conf, `"ipMasq":true,`, "", 1)
		},
		"run directory is gone": func(t *testing.T, h *lab.Host, c *e2etest.Attachment) {
			if err := os.RemoveAll(h.RunDir); err != nil {
				t.Fatal(err)
			}
			e2etest.MakeLedger(t, h)
		},
	}
	maps.Copy(tests, e2etest.Forgotten)
	for mode, more := range e2etest.HostgwModes {
		for name, spoil := range tests {
			t.Run(mode+", "+name, func(t *testing.T) {
				t.Parallel()
				h, before := podHost(t)
				c := e2etest.Attach(t, h, "c1", e2etest.HostgwConf(t, h, e2etest.Merged(e2etest.Keys{"ipMasq": true}, more)))
				spoil(t, h, c)
				for range 2 {
					e2etest.WantOK(t, "DEL", c.CNI.Del(t.Context(), c.Conf, c.Runtime))
				}
				e2etest.WantNothing(t, h, before)
				e2etest.WantNoRules(t, h)
			})
		}
	}
}

// STATUS returns code 50 with the reason why an ADD would fail.
func TestHostgwStatus(t *testing.T) {
	t.Parallel()
	h := e2etest.NewLAN(t).H1
	for _, test := range []struct {
		name   string
		more   e2etest.Keys
		runDir string
		code   uint
		texts  []string
	}{
		{name: "ready"},
		{name: "ready, bridge does not exist yet", more: e2etest.Keys{"bridge": "ul0", "ipMasq": true}},
		{name: "master is missing", more: e2etest.Keys{"master": "nosuch0"}, code: e2etest.CodeStatus, texts: []string{"master", "nosuch0"}},
		{name: "ledger directory cannot be created", runDir: "/proc/none", code: e2etest.CodeStatus, texts: []string{"/proc/none"}},
		{name: "invalid", more: e2etest.Keys{"bridge": "eth1"}, code: e2etest.CodeConfig, texts: []string{"bridge"}},
		{name: "chained, ready", more: e2etest.Keys{"ipam": e2etest.Keys{}, "network": "pods"}},
		{name: "chained, ledger directory cannot be created", more: e2etest.Keys{"ipam": e2etest.Keys{}, "network": "pods"}, runDir: "/proc/none", code: e2etest.CodeStatus, texts: []string{"/proc/none"}},
	} {
		_, err := e2etest.Call{Plugin: "hostgw", Verb: "STATUS", RunDir: test.runDir}.Run(t, h, e2etest.HostgwConf(t, h, test.more))
		if test.code == 0 {
			e2etest.WantOK(t, "STATUS, "+test.name, err)
		} else {
			e2etest.WantError(t, err, test.code, test.texts...)
		}
	}
}

// Two networks work on one host, and one keeps working after the other is deleted.
func TestHostgwTwoNetworks(t *testing.T) {
	t.Parallel()
	h, before := podHost(t)
	a := e2etest.Attach(t, h, "c1", e2etest.HostgwConf(t, h, e2etest.Keys{"ipMasq": true}))
	b := e2etest.Attach(t, h, "c2", e2etest.HostgwConf(t, h, e2etest.Keys{"name": "others", "bridge": "ul0", "ipMasq": true,
		"ipam": json.RawMessage(`{"type": "underlay", "ranges": [[{"subnet": "10.6.1.0/24"}], [{"subnet": "fd06:0:0:1::/64"}]]}`),
	}))
	e2etest.PingBoth(t, a.Station, b.Station)
	a.Del()
	if tables := e2etest.Exec(t, h.Namespace, "nft", "list", "tables"); !strings.Contains(tables, "10.6.1.0/24") || strings.Contains(tables, "10.5.1.0/24") {
		t.Errorf("tables: %q", tables)
	}
	e2etest.Exec(t, h.Namespace, "nft", "flush", "ruleset") // the agent or the next ADD restores the tables
	e2etest.WantOK(t, "CHECK", b.CNI.Check(t.Context(), b.Conf, b.Runtime))
	e2etest.PingBoth(t, b.Station, e2etest.HostStation(t, h))
	b.Del()
	e2etest.WantNothing(t, h, before, a.Namespace, b.Namespace)
	e2etest.WantNoRules(t, h)
}

// One address family is enough, for containers and for hosts.
func TestHostgwOneFamily(t *testing.T) {
	t.Parallel()
	for family, other := range map[string]string{"-4": "-6", "-6": "-4"} {
		for mode, more := range e2etest.HostgwModes {
			t.Run(family+", "+mode, func(t *testing.T) {
				t.Parallel()
				b := e2etest.NewRoutedLAN(t)
				var all []*e2etest.Attachment
				for _, h := range []*lab.Host{b.H1, b.H2} {
					e2etest.Exec(t, h.Namespace, "ip", other, "addr", "flush", "dev", "eth1", "scope", "global")
					own := h.Name[1:]
					subnet := "10.5." + own + ".0/24"
					if family == "-6" {
						subnet = "fd05:0:0:" + own + "::/64"
					}
					conf := e2etest.Keys{"ipam": json.RawMessage(`{"type": "underlay", "ranges": [[{"subnet": "` + subnet + `"}]]}`)}
					c := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours), Conf: e2etest.HostgwConf(t, h, e2etest.Merged(conf, more))}
					c.Namespace, c.Runtime = e2etest.NewContainer(t, h, "c"+own)
					c.AddAny()
					if len(c.Addrs) != 1 {
						t.Errorf("addresses %v", c.Addrs)
					}
					all = append(all, c)
				}
				e2etest.PingBoth(t, all[0].Station, all[1].Station)
				for i, h := range []*lab.Host{b.H1, b.H2} {
					e2etest.WantOK(t, "CHECK", all[i].CNI.Check(t.Context(), all[i].Conf, all[i].Runtime))
					all[i].Del()
					e2etest.WantNoRules(t, h)
				}
			})
		}
	}
}

// A bridge that another program created is used if it has the gateway addresses, and is
// left unchanged.
func TestHostgwForeignBridge(t *testing.T) {
	t.Parallel()
	h := e2etest.NewLAN(t).H1
	conf := e2etest.HostgwConf(t, h, e2etest.Keys{"bridge": "br0"})
	n, rt := e2etest.NewContainer(t, h, "c1")
	refused := func(code uint, texts ...string) {
		t.Helper()
		before := e2etest.HostLinks(t, h)
		_, err := h.CNI(e2etest.Ours).Add(t.Context(), conf, rt)
		e2etest.WantError(t, err, code, texts...)
		e2etest.WantNothing(t, h, before, n)
	}
	e2etest.IP(t, h.Namespace, "link add br0 address 02:00:00:00:00:b0 type bridge", "link set br0 addrgenmode none") // otherwise its MAC is that of a port
	refused(e2etest.CodeParent, "br0", "ip link set br0 up")
	e2etest.IP(t, h.Namespace, "link set br0 up")
	refused(e2etest.CodeParent, "br0", "ip addr add 10.5.1.1/24 dev br0")
	e2etest.IP(t, h.Namespace, "addr add 10.5.1.1/24 dev br0", "addr add fd05:0:0:1::1/64 dev br0 nodad")
	was := e2etest.MustLink(t, h.Namespace, "br0")
	c1, c2 := e2etest.Attach(t, h, "c2", conf), e2etest.Attach(t, h, "c3", conf)
	e2etest.PingBoth(t, c1.Station, c2.Station)
	e2etest.PingBoth(t, c1.Station, e2etest.HostStation(t, h))
	c1.Del()
	c2.Del()
	is := e2etest.MustLink(t, h.Namespace, "br0")
	if len(is.Addrs) != len(was.Addrs) {
		t.Errorf("the bridge has %v, and had %v", is.Addrs, was.Addrs)
	}
	e2etest.IP(t, h.Namespace, "link delete br0", "link add br0 type veth peer name br1")
	refused(e2etest.CodeParent, `"br0"`, "it is no bridge")
}

// A container reaches itself through a destination NAT address of the host. The bridge
// must send the packet back to the port that it came from. With guard, no policy has to allow it.
func TestHostgwHairpin(t *testing.T) {
	t.Parallel()
	for name, more := range map[string]e2etest.Keys{"routed": nil, "bridge": e2etest.HostgwModes["bridge"], "guard": {"guard": true}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.NewLAN(t).H1
			c := e2etest.Attach(t, h, "c1", e2etest.HostgwConf(t, h, more))
			services := e2etest.Station{Namespace: c.Namespace, Addrs: []netip.Addr{netip.MustParseAddr("198.51.100.7"), netip.MustParseAddr("2001:db8:7::7")}}
			e2etest.Exec(t, h.Namespace, "nft", "add table inet services; "+
				"add chain inet services to { type nat hook prerouting priority -100; }; "+
				"add rule inet services to ip daddr 198.51.100.7 dnat ip to "+c.Addrs[0].String()+"; "+
				"add rule inet services to ip6 daddr 2001:db8:7::7 dnat ip6 to "+c.Addrs[1].String()+"; "+
				"add chain inet services from { type nat hook postrouting priority 90; }; "+
				"add rule inet services from ct status dnat masquerade")
			if name == "guard" {
				e2etest.OnlyEgress(t, h, c)
			}
			e2etest.Reaches(t, c.Station, services)
		})
	}
}

// In a chain, ADD fails with "try again" until the agent has connected the node to the
// network. A failed ADD leaves nothing, but keeps a record from an earlier ADD.
func TestHostgwChained(t *testing.T) {
	t.Parallel()
	h, before := podHost(t)
	n, rt := e2etest.NewContainer(t, h, "c1")
	run := func(verb string, more e2etest.Keys) error {
		t.Helper()
		_, err := e2etest.Call{Plugin: "hostgw", Verb: verb, Runtime: rt}.Run(t, h, e2etest.HostgwConf(t, h, e2etest.Merged(e2etest.Keys{
			"ipam": e2etest.Keys{}, "network": "w", "cni.dev/valid-attachments": []string{},
			"prevResult": json.RawMessage(`{"cniVersion": "1.1.0", "interfaces": [{"name": "eth0", "sandbox": "` + rt.NetNS + `"}],
				"ips": [{"address": "10.5.1.2/24", "interface": 0}]}`),
		}, more)))
		return err
	}
	recorded := func(want int) {
		t.Helper()
		if all := e2etest.ReadRecords(t, h).Attachments; len(all) != want {
			t.Errorf("ledger records: %+v, want %d", all, want)
		}
	}
	e2etest.WantError(t, run("ADD", nil), e2etest.CodeTryAgain, `"w"`, "no agent")
	recorded(0)
	e2etest.WriteNetworks(t, h, map[string]ipam.NetworkState{"w": {Ready: true, Reason: "no nftables"}})
	e2etest.WantError(t, run("ADD", e2etest.Keys{"ipMasq": true}), e2etest.CodeTryAgain, `"w"`, "no nftables")
	recorded(0)
	for _, end := range []string{"DEL", "GC"} {
		for range 2 {
			e2etest.WantOK(t, "ADD", run("ADD", nil))
		}
		recorded(1)
		e2etest.WantOK(t, "CHECK", run("CHECK", nil))
		e2etest.WriteNetworks(t, h, map[string]ipam.NetworkState{"other": {Ready: true}})
		e2etest.WantError(t, run("ADD", nil), e2etest.CodeTryAgain, `"w"`, "does not serve it")
		recorded(1)
		e2etest.WantOK(t, end, run(end, nil))
		e2etest.WantError(t, run("CHECK", nil), e2etest.CodeCheck, "no record")
		e2etest.WantNothing(t, h, before, n)
		e2etest.WriteNetworks(t, h, map[string]ipam.NetworkState{"w": {Ready: true}})
	}
}
