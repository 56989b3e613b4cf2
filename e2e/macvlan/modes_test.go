package macvlan_test

import (
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// Containers in bridge mode reach each other inside the parent, and all other hosts. Only
// their own host is unreachable: the kernel passes no packets between a macvlan parent
// and its children.
func TestMacvlanModesBridge(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	conf := e2etest.Keys{"mode": "bridge"}
	c1 := e2etest.Attach(t, b.H1, "c1", e2etest.Conf(t, b.H1, conf)).Station
	c2 := e2etest.Attach(t, b.H1, "c2", e2etest.Conf(t, b.H1, conf)).Station
	c3 := e2etest.Attach(t, b.H2, "c3", e2etest.Conf(t, b.H2, conf)).Station
	h1, h2 := e2etest.HostStation(t, b.H1), e2etest.HostStation(t, b.H2)

	e2etest.PingBoth(t, c1, c2)
	e2etest.PingBoth(t, c1, c3)
	e2etest.PingBoth(t, c1, h2)
	e2etest.PingBoth(t, h1, c3)
	e2etest.WantIsolated(t, c1, h1)
}

// Containers in private mode never reach each other, even if the switch sends their
// frames back. Containers in vepa mode on the same parent prove that it does.
func TestMacvlanModesPrivate(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	private, vepa := e2etest.Conf(t, b.H1, e2etest.Keys{"mode": "private"}), e2etest.Conf(t, b.H1, e2etest.Keys{"mode": "vepa"})
	c1 := e2etest.Attach(t, b.H1, "c1", private).Station
	c2 := e2etest.Attach(t, b.H1, "c2", private).Station
	v1 := e2etest.Attach(t, b.H1, "v1", vepa).Station
	v2 := e2etest.Attach(t, b.H1, "v2", vepa).Station
	h2 := e2etest.HostStation(t, b.H2)

	e2etest.WantIsolated(t, c1, c2)
	e2etest.SetHairpin(t, b.H1, true)
	e2etest.WantIsolated(t, c1, c2)
	e2etest.PingBoth(t, v1, v2)
	e2etest.PingBoth(t, c1, h2)
	e2etest.PingBoth(t, c2, h2)
}

// In vepa mode, containers reach each other and their own host only if the switch sends
// their frames back.
func TestMacvlanModesVEPA(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	conf := e2etest.Conf(t, b.H1, e2etest.Keys{"mode": "vepa"})
	c1 := e2etest.Attach(t, b.H1, "c1", conf).Station
	c2 := e2etest.Attach(t, b.H1, "c2", conf).Station
	h1, h2 := e2etest.HostStation(t, b.H1), e2etest.HostStation(t, b.H2)

	e2etest.WantIsolated(t, c1, c2)
	e2etest.WantIsolated(t, c1, h1)
	e2etest.PingBoth(t, c1, h2)
	e2etest.SetHairpin(t, b.H1, true)
	e2etest.PingBoth(t, c1, c2)
	e2etest.PingBoth(t, c1, h1)
	e2etest.PingBoth(t, c1, h2)
	e2etest.SetHairpin(t, b.H1, false)
	e2etest.WantIsolated(t, c1, c2)
}

// In passthru mode, the container replaces the parent on the network, with the parent's
// MAC, and is its only child.
func TestMacvlanModesPassthru(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	passthru := e2etest.Conf(t, b.H1, e2etest.Keys{"mode": "passthru"})
	bridge := e2etest.Conf(t, b.H1, e2etest.Keys{"mode": "bridge"})
	c3 := e2etest.Attach(t, b.H2, "c3", e2etest.Conf(t, b.H2, e2etest.Keys{"mode": "bridge"})).Station
	h1, h2 := e2etest.HostStation(t, b.H1), e2etest.HostStation(t, b.H2)
	e2etest.PingBoth(t, h1, h2)

	c1 := e2etest.Attach(t, b.H1, "c1", passthru)
	if c1.MAC != h1.MAC {
		t.Errorf("MAC of the container is %s, of the parent %s", c1.MAC, h1.MAC)
	}
	e2etest.PingBoth(t, c1.Station, h2)
	e2etest.PingBoth(t, c1.Station, c3)
	e2etest.NoReply(t, h1, h2)

	// A parent with a passthru child accepts no second child of any mode.
	refused(t, b.H1, "c2", passthru)
	refused(t, b.H1, "c4", bridge)
	e2etest.Reaches(t, c1.Station, h2)

	c1.Del()
	if mac := e2etest.MustLink(t, b.H1.Namespace, lab.Parent).MAC; mac != h1.MAC {
		t.Errorf("MAC of the parent is %s after DEL, was %s", mac, h1.MAC)
	}
	e2etest.PingBoth(t, h1, h2)

	// A parent with children of another mode accepts no passthru child.
	c5 := e2etest.Attach(t, b.H1, "c5", bridge)
	refused(t, b.H1, "c6", passthru)
	e2etest.Reaches(t, c5.Station, h2)
	c5.Del()
	c1.Add()
	e2etest.Reaches(t, c1.Station, h2)
}

// refused checks that ADD fails with an error that names field and reason, and leaves
// nothing.
func refused(t *testing.T, h *lab.Host, name, conf string) {
	t.Helper()
	n, rt := e2etest.NewContainer(t, h, name)
	_, err := h.CNI(e2etest.Ours).Add(t.Context(), conf, rt)
	if err == nil {
		t.Fatalf("ADD %s: no error", n.ID)
	}
	for _, want := range []string{lab.Parent, "passthru"} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("ADD %s: error %q does not name %q", n.ID, err, want)
		}
	}
	e2etest.WantNoLink(t, n)
}

// In source mode, a container receives only frames from listed MACs.
func TestMacvlanModesSource(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	source := func(macs []string) string {
		return e2etest.Conf(t, b.H1, e2etest.Keys{"mode": "source", "sourceMACs": macs})
	}
	c3 := e2etest.Attach(t, b.H2, "c3", e2etest.Conf(t, b.H2, e2etest.Keys{"mode": "bridge"})).Station
	h2 := e2etest.HostStation(t, b.H2)

	t.Run("listed in, unlisted out", func(t *testing.T) {
		t.Parallel()
		c1 := e2etest.Attach(t, b.H1, "c1", source([]string{h2.MAC}))
		e2etest.PingBoth(t, c1.Station, h2)
		e2etest.WantIsolated(t, c1.Station, c3)
		c1.Again(source([]string{h2.MAC, c3.MAC}))
		e2etest.PingBoth(t, c1.Station, h2)
		e2etest.PingBoth(t, c1.Station, c3)
	})
	t.Run("nothing listed", func(t *testing.T) {
		t.Parallel()
		empty := e2etest.Attach(t, b.H1, "empty", source([]string{}))
		absent := e2etest.Attach(t, b.H1, "absent", e2etest.Conf(t, b.H1, e2etest.Keys{"mode": "source"}))
		for _, c := range []*e2etest.Attachment{empty, absent} {
			e2etest.WantIsolated(t, c.Station, h2)
			c.Again(source([]string{h2.MAC}))
			e2etest.PingBoth(t, c.Station, h2)
		}
	})
}

// Containers in source mode do not reach each other inside the parent, although each
// lists the other. Frames that the switch sends back count as external, and only the
// lists decide.
func TestMacvlanModesSourceSiblings(t *testing.T) {
	t.Parallel()
	b := e2etest.NewLAN(t)
	h2 := e2etest.HostStation(t, b.H2)
	const mac1, mac2 = "02:00:00:00:00:01", "02:00:00:00:00:02"
	conf := e2etest.Conf(t, b.H1, e2etest.Keys{"mode": "source", "sourceMACs": []string{h2.MAC, mac1, mac2}})
	c1 := e2etest.Attach(t, b.H1, "c1", conf, [2]string{"MAC", mac1}).Station
	c2 := e2etest.Attach(t, b.H1, "c2", conf, [2]string{"MAC", mac2}).Station
	if c1.MAC != mac1 || c2.MAC != mac2 {
		t.Fatalf("MACs are %s and %s, want %s and %s", c1.MAC, c2.MAC, mac1, mac2)
	}

	e2etest.PingBoth(t, c1, h2)
	e2etest.PingBoth(t, c2, h2)
	e2etest.WantIsolated(t, c1, c2)
	e2etest.SetHairpin(t, b.H1, true)
	e2etest.PingBoth(t, c1, c2)
}
