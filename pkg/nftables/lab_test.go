package nftables

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// space is a namespace that only its handle keeps.
type space struct{ ns *netns.NS }

func newSpace(t testing.TB) space {
	t.Helper()
	n := testutil.NewNetns(t)
	return space{n}
}

// sh runs a script in the namespace and returns its output.
func (h space) sh(t testing.TB, script string) string {
	t.Helper()
	return testutil.Exec(t, h.ns, "sh", "-ec", script)
}

func (h space) shows(t testing.TB) string {
	t.Helper()
	return h.sh(t, "nft list table inet underlay 2>/dev/null || true")
}

// wantReload checks that nft loads its listing of the ruleset into another namespace, and lists the same there.
func (h space) wantReload(t testing.TB) {
	t.Helper()
	listing, file := h.sh(t, "nft list ruleset"), filepath.Join(t.TempDir(), "nftables.conf")
	must(t, os.WriteFile(file, []byte(listing), 0o600))
	// nft shows the VNIs of a set that it has made itself in hexadecimal.
	decimal := func(text string) string {
		return regexp.MustCompile(`0x[0-9a-f]+`).ReplaceAllStringFunc(text, func(number string) string {
			n, err := strconv.ParseUint(number, 0, 64)
			must(t, err)
			return fmt.Sprint(n)
		})
	}
	if diff := cmp.Diff(decimal(listing), decimal(newSpace(t).sh(t, "nft -f "+file+"; nft list ruleset"))); diff != "" {
		t.Errorf("(-written +loaded):\n%s", diff)
	}
}

func (h space) reconciler(t testing.TB, cfg Config) *Reconciler {
	t.Helper()
	cfg.Netns = h.ns
	r, err := New(cfg)
	must(t, err)
	t.Cleanup(r.Close)
	return r
}

func prefixes(list string) (out []netip.Prefix) {
	for _, s := range strings.Fields(list) {
		out = append(out, netip.MustParsePrefix(s))
	}
	return out
}

func addrs(list string) (out []netip.Addr) {
	for _, s := range strings.Fields(list) {
		out = append(out, netip.MustParseAddr(s))
	}
	return out
}
