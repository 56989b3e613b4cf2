package altnames

import (
	"encoding/json"
	"log/slog"
	"net/netip"
	"regexp"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// altNames lists the alternative names of all interfaces.
func altNames(t *testing.T, n *netns.NS) string {
	t.Helper()
	var links []struct {
		Name string   `json:"ifname"`
		Alt  []string `json:"altnames"`
	}
	if err := json.Unmarshal([]byte(testutil.Exec(t, n, "ip", "-json", "link", "show")), &links); err != nil {
		t.Fatal(err)
	}
	var out []string
	for _, l := range links {
		for _, alt := range l.Alt {
			out = append(out, alt+"="+l.Name)
		}
	}
	return strings.Join(out, " ")
}

// TestAltNames: an interface gets the alternative name that the configuration assigns, and
// keeps it until another interface clearly matches.
func TestAltNames(t *testing.T) {
	t.Parallel()
	type step struct{ commands, want string }
	for _, tt := range []struct {
		name  string
		conf  map[string]config.Interface
		steps []step
	}{
		{"name", map[string]config.Interface{"lan": {Name: "eth1"}, "a-name-longer-than-15": {Name: "eth2"}}, []step{
			{"", "lan=eth1 a-name-longer-than-15=eth2"},
			{"link set eth1 down\nlink set eth1 name wan0", "lan=wan0 a-name-longer-than-15=eth2"},
			{"link property del dev wan0 altname lan\nlink set wan0 name eth1", "lan=eth1 a-name-longer-than-15=eth2"},
			{"link del eth1\nlink add eth1 type veth peer name wire1", "a-name-longer-than-15=eth2 lan=eth1"},
		}},
		{"another interface has it", map[string]config.Interface{"lan": {Name: "eth1"}}, []step{
			{"link property add dev eth2 altname lan", "lan=eth1"},
		}},
		{"the own name of an interface", map[string]config.Interface{"eth1": {Name: "eth2"}, "eth2": {Name: "eth2"}, "lan": {Name: "eth2"}}, []step{
			{"", "lan=eth2"},
		}},
		{"match", map[string]config.Interface{"lan": {Match: regexp.MustCompile("^(?:eth1|enp.*)$")}, "both": {Match: regexp.MustCompile("^(?:eth.)$")}, "none": {Match: regexp.MustCompile("^(?:eth)$")}}, []step{
			{"", "lan=eth1"},
			{"link add enp1s0 type veth peer name wire3", "lan=eth1"},
			{"link del eth2", "lan=eth1 both=eth1"},
			{"link del eth1", "lan=enp1s0"},
		}},
		{"reaches", map[string]config.Interface{"lan": {Reaches: netip.MustParseAddr("192.0.2.254")}}, []step{
			{"", "lan=eth1"},
			{"addr flush dev eth1", "lan=eth1"}, // now the default route leads to it
			{"addr add 192.0.2.2/24 dev eth2", "lan=eth2"},
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			n := testutil.NewNetns(t)
			testutil.Batch(t, n, "ip", `link add eth1 type veth peer name wire1
link add eth2 type veth peer name wire2
link set wire1 up
link set wire2 up
link set eth1 up
link set eth2 up
addr add 192.0.2.1/24 dev eth1
addr add 198.51.100.1/24 dev eth2
route add default via 198.51.100.254`)
			task, store := Task{tt.conf, slog.New(slog.DiscardHandler)}, statetest.New(t, state.Config{Netns: n})
			for _, s := range tt.steps {
				testutil.Batch(t, n, "ip", s.commands)
				now := statetest.Read(t, store)
				if err := n.Do(func() error { _, err := task.Sync(t.Context(), now); return err }); err != nil {
					t.Fatal(err)
				}
				if got := altNames(t, n); got != s.want {
					t.Errorf("after %q: %s, want %s", s.commands, got, s.want)
				}
			}
		})
	}
}
