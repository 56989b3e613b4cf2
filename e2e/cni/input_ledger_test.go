package cni_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// The scripts mount in the plugin's own mount namespace, and the mounts end with it. File
// permissions would not stop root.
const (
	readOnly = `mkdir -p "$0" && mount --bind "$0" "$0" && mount -o remount,bind,ro "$0" && exec "$@"`
	noLedger = `mount -t tmpfs none "$0" && exec "$@"`
)

// If the run directory cannot be written, ADD fails and leaves nothing.
func TestInputLedger(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		name, script string
		runDir       string
		code         uint
		texts        []string
	}{
		{name: "read-only", script: readOnly, code: e2etest.CodeLedger, texts: []string{"ledger.db", "read-only"}},
		// In another mount namespace the plugin cannot see the namespaces of containers.
		{name: "no ledger, in another mount namespace", script: noLedger, code: e2etest.CodeTryAgain, texts: []string{"ledger.db", "mount namespace"}},
		{name: "runDir cannot be created", runDir: "/proc/none", code: e2etest.CodeLedger, texts: []string{"/proc/none"}},
		{name: "runDir is a file", runDir: "/etc/hostname", code: e2etest.CodeLedger, texts: []string{"/etc/hostname"}},
	} {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			e2etest.Attach(t, h, "c0", e2etest.Conf(t, h, nil))
			c1, rt := e2etest.NewContainer(t, h, "c1")
			before := e2etest.RemainsOf(t, h, c1)
			add := e2etest.Call{Verb: "ADD", Runtime: rt, RunDir: test.runDir}
			if test.script != "" {
				add.Through = []string{"unshare", "--mount", "sh", "-c", test.script, h.RunDir}
			}
			_, err := add.Run(t, h, e2etest.Conf(t, h, nil))
			e2etest.WantError(t, err, test.code, test.texts...)
			e2etest.WantUndone(t, before, e2etest.RemainsOf(t, h, c1))
		})
	}
}

// After the ledger is damaged or lost, a new one is built from the live containers, which
// keep their addresses.
func TestLedgerMadeAgain(t *testing.T) {
	t.Parallel()
	for name, spoil := range map[string]func(*testing.T, *lab.Host){
		"damaged": e2etest.DamageLedger,
		"cut short": func(t *testing.T, h *lab.Host) {
			e2etest.WantOK(t, "truncate", os.Truncate(filepath.Join(h.RunDir, "ledger.db"), 0))
		},
		"lost": func(t *testing.T, h *lab.Host) { e2etest.WantOK(t, "remove", os.RemoveAll(h.RunDir)) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			conf := e2etest.Conf(t, h, e2etest.Keys{"hostAccess": true})
			kept := e2etest.Attach(t, h, "c1", conf)
			before := e2etest.ReadRecords(t, h).Held()[kept.ID]
			spoil(t, h)
			next := e2etest.Attach(t, h, "c2", conf)
			if after := e2etest.ReadRecords(t, h).Held()[kept.ID]; len(after) != 2 || after[0] != before[0] || after[1] != before[1] {
				t.Errorf("%s has %v in the new ledger, had %v before", kept.ID, after, before)
			}
			e2etest.WantOK(t, "CHECK", kept.CNI.Check(t.Context(), conf, kept.Runtime))
			e2etest.PingBoth(t, kept.Station, next.Station)
			e2etest.PingBoth(t, kept.Station, e2etest.HostStation(t, h))
			kept.Del()
			next.Del()
			e2etest.WantNothingHeld(t, h)
		})
	}
}
