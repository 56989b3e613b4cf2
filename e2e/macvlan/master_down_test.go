package macvlan_test

import (
	"bytes"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestMasterDown: ADD brings up a master that is administratively down. STATUS reports
// ready, CHECK reports that the master is down, and neither changes it.
func TestMasterDown(t *testing.T) {
	t.Parallel()
	tests := map[string]func(*testing.T, *lab.Host) string{
		"macvlan": func(t *testing.T, h *lab.Host) string { return e2etest.Conf(t, h, nil) },
		"hostgw":  func(t *testing.T, h *lab.Host) string { return e2etest.HostgwConf(t, h, nil) },
		"segment": func(t *testing.T, _ *lab.Host) string { return e2etest.TenantConf(t, "red", 5001, nil) },
	}
	for name, conf := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			conf := conf(t, h)
			wantMaster := func(up bool, after string) {
				t.Helper()
				if got := e2etest.MustLink(t, h.Namespace, lab.Parent).Up; got != up {
					t.Errorf("after %s the master is up: %v, want %v", after, got, up)
				}
			}
			e2etest.IP(t, h.Namespace, "link set eth1 down")
			e2etest.WantOK(t, "STATUS", h.CNI(e2etest.Ours).Status(t.Context(), conf))
			wantMaster(false, "STATUS")
			a := e2etest.Attach(t, h, "c1", conf)
			wantMaster(true, "ADD")
			e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), conf, a.Runtime))
			e2etest.IP(t, h.Namespace, "link set eth1 down")
			e2etest.WantOK(t, "CHECK while the master is down", a.CNI.Check(t.Context(), conf, a.Runtime))
			wantMaster(false, "CHECK")
			a.Del()
			wantMaster(false, "DEL")
		})
	}
}

// TestMasterDownIsLogged: ADD logs that it brings up the master, also if the result of
// the previous plugin in the chain names it.
func TestMasterDownIsLogged(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	for name, conf := range map[string]e2etest.Keys{
		"named":   nil,
		"chained": {"master": "", "prevResult": e2etest.Keys{"cniVersion": "1.1.0", "interfaces": []e2etest.Keys{{"name": lab.Parent}}}},
	} {
		e2etest.IP(t, b.H1.Namespace, "link set eth1 down")
		n, rt := e2etest.NewContainer(t, b.H1, name)
		var log bytes.Buffer
		add := e2etest.Call{Verb: "ADD", Runtime: rt}.Command(t, b.H1, e2etest.Conf(t, b.H1, conf))
		add.Stderr = &log
		e2etest.WantOK(t, "ADD", b.H1.Do(add.Run))
		if got := log.String(); strings.Count(got, "\n") != 1 || !strings.Contains(got, lab.Parent) {
			t.Errorf("%s: the log is %q, want one line about %s", name, got, lab.Parent)
		}
		e2etest.Reaches(t, e2etest.Station{Namespace: n}, e2etest.HostStation(t, b.H2))
	}
}

// TestVLANMasterDown: ADD brings up a VLAN sub-interface together with its parent.
func TestVLANMasterDown(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	t.Parallel()
	const add = "link add link eth1 name eth1.100 type vlan id 100"
	tests := []struct {
		name string
		conf e2etest.Keys
		make []string
		link string
	}{
		{"sub-interface by name", e2etest.Keys{"master": e2etest.VLAN100}, []string{add}, e2etest.VLAN100},
		{"sub-interface by id", e2etest.Keys{"vlan": 100}, []string{add}, e2etest.VLAN100},
		{"both", e2etest.Keys{"master": e2etest.VLAN100}, []string{add, "link set eth1 down"}, e2etest.VLAN100},
		{"created on demand", e2etest.Keys{"vlan": 100}, []string{"link set eth1 down"}, e2etest.OwnVLAN100},
	}
	h := e2etest.OneHost(t)
	for i, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			defer e2etest.RestoreHost(t, h)
			e2etest.IP(t, h.Namespace, test.make...)
			a := e2etest.Attach(t, h, test.name[:1]+string(rune('0'+i)), e2etest.Conf(t, h, e2etest.Merged(e2etest.Keys{"type": e2etest.VLANPlugins[i%len(e2etest.VLANPlugins)]}, test.conf)))
			e2etest.WantLinks(t, h, test.link)
			e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
			a.Del()
		})
	}
}
