package cni_test

import (
	"os"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// STATUS returns code 50 with the reason why an ADD would fail. An exhausted pool only
// counts if the user sets statusOnExhausted: containerd marks a node as not ready if
// STATUS fails.
func TestStatus(t *testing.T) {
	t.Parallel()
	exhaust := func(t *testing.T, h *lab.Host) {
		n, rt := e2etest.NewContainer(t, h, "c1")
		if _, err := h.CNI(e2etest.Ours).Add(t.Context(), e2etest.Conf(t, h, e2etest.Keys{"ipam": e2etest.OneAddress("")}), rt); err != nil {
			t.Fatalf("ADD %s: %v", n.ID, err)
		}
	}
	ledgerIs := func(change func(*testing.T, *lab.Host)) func(*testing.T, *lab.Host) {
		return func(t *testing.T, h *lab.Host) {
			e2etest.Attach(t, h, "c1", e2etest.Conf(t, h, nil))
			change(t, h)
		}
	}
	tests := []struct {
		name   string
		conf   e2etest.Keys
		runDir string
		make   func(t *testing.T, h *lab.Host)
		code   uint // 0 means that STATUS succeeds
		texts  []string
	}{
		{name: "before any ADD"},
		{name: "in use", make: ledgerIs(func(*testing.T, *lab.Host) {})},
		{name: "parent missing", conf: e2etest.Keys{"master": "nosuch0"}, code: e2etest.CodeStatus, texts: []string{"master", "nosuch0"}},
		// A previous plugin in the chain may provide the master, as vxlan does for a
		// segment.
		{name: "no default route", conf: e2etest.Keys{"master": ""}},
		{name: "parent down", make: func(t *testing.T, h *lab.Host) {
			e2etest.Exec(t, h.Namespace, "ip", "link", "set", lab.Parent, "down")
		}},
		{name: "ledger damaged", make: ledgerIs(e2etest.DamageLedger)}, // the next ADD creates a new ledger
		{name: "ledger directory cannot be created", runDir: "/proc/none", code: e2etest.CodeStatus, texts: []string{"/proc/none"}},
		{name: "exhausted", conf: e2etest.Keys{"ipam": e2etest.OneAddress("")}, make: exhaust},
		{name: "exhausted, statusOnExhausted", conf: e2etest.Keys{"ipam": e2etest.OneAddress(`, "statusOnExhausted": true`)}, make: exhaust,
			code: e2etest.CodeStatus, texts: []string{`"lan"`, "192.0.2.10", "1 usable, 1 are allocated"}},
		{name: "not exhausted, statusOnExhausted", conf: e2etest.Keys{"ipam": e2etest.OneAddress(`, "statusOnExhausted": true`)}},
		{name: "invalid", conf: e2etest.Keys{"ipam": e2etest.OneAddress(`, "gateway": "224.0.0.1"`)}, code: e2etest.CodeConfig, texts: []string{"ipam.gateway"}},
		{name: "foreign ipam missing", conf: e2etest.Keys{"ipam": e2etest.Keys{"type": "nosuch"}}, code: e2etest.CodeStatus, texts: []string{"nosuch"}},
		{name: "without ipam", conf: e2etest.Keys{"ipam": nil}},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			if test.make != nil {
				test.make(t, h)
			}
			_, err := e2etest.Call{Verb: "STATUS", RunDir: test.runDir}.Run(t, h, e2etest.Conf(t, h, test.conf))
			if test.code == 0 {
				e2etest.WantOK(t, "STATUS", err)
			} else {
				e2etest.WantError(t, err, test.code, test.texts...)
			}
		})
	}
}

// The IPAM plugin alone, with another project's main plugin, has no master.
func TestStatusOfIPAM(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	conf := e2etest.Conf(t, h, e2etest.Keys{"type": "bridge", "master": nil})
	_, err := e2etest.Call{Verb: "STATUS", Plugin: "underlay"}.Run(t, h, conf)
	e2etest.WantOK(t, "STATUS", err)
	_, err = e2etest.Call{Verb: "STATUS", Plugin: "underlay", RunDir: "/proc/none"}.Run(t, h, conf)
	e2etest.WantError(t, err, e2etest.CodeStatus, "/proc/none")
}

// A network cannot choose another ledger: host-local's dataDir, and such keys at the top level, have no effect.
func TestDirsOfHost(t *testing.T) {
	t.Parallel()
	h, other := e2etest.OneHost(t), t.TempDir()
	a, _ := e2etest.AttachAny(t, h, "c1", e2etest.Conf(t, h, e2etest.Keys{
		"runDir": other, "dataDir": other, "ipam": e2etest.OneAddress(`, "dataDir": "` + other + `"`),
	}), e2etest.Ours)
	if held := e2etest.ReadRecords(t, h).Held()[a.ID]; len(held) != 1 {
		t.Errorf("the ledger of the host has %v", held)
	}
	if files, err := os.ReadDir(other); len(files) > 0 || err != nil {
		t.Errorf("in the directory of the configuration: %v, %v", files, err)
	}
}
