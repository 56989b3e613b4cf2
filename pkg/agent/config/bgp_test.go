package config

import (
	"errors"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// TestSetBGP: what SetBGP has stored applies, until it gets other settings that this node can use.
func TestSetBGP(t *testing.T) {
	t.Parallel()
	c := Config{DataDir: filepath.Join(t.TempDir(), "data"), Dir: t.TempDir()}
	password := filepath.Join(c.Dir, "secrets", "bgp", "rack1")
	err := errors.Join(os.MkdirAll(filepath.Dir(password), 0o700), os.WriteFile(password, []byte("secret\n"), 0o600),
		os.WriteFile(password+"-long", make([]byte, maxPassword+1), 0o600), os.WriteFile(filepath.Join(c.Dir, "key"), []byte("private"), 0o600))
	if err != nil {
		t.Fatal(err)
	}
	withSecret := func(ref string) string {
		return "{localASN: 1, peers: [{gateway: true}, {gateway: true, passwordSecretRef: " + ref + "}]}"
	}
	least := &BGP{AS: 65101, Routers: []BGPRouter{{}}, HoldTime: 9 * time.Second, GracefulRestart: 2 * time.Minute}
	for _, tt := range []struct {
		spec, err string
		want      *BGP
	}{
		{spec: "null"},
		{spec: `{localASN: 4200000000, communities: ["65001:100"], holdTime: 1m30s, gracefulRestart: 0s, bfd: 300ms, announce: [203.0.113.0/28],
			peers: [{address: 192.0.2.1, peerASN: 65001, passwordSecretRef: {name: bgp, key: rack1}, ttlSecurity: true}, {gateway: true}, {interface: eth2}]}`,
			want: &BGP{AS: 4200000000, Communities: []uint32{65001<<16 | 100}, HoldTime: 90 * time.Second, BFD: 300 * time.Millisecond,
				Announce: []netip.Prefix{netip.MustParsePrefix("203.0.113.0/28")},
				Routers:  []BGPRouter{{Address: netip.MustParseAddr("192.0.2.1"), AS: 65001, PasswordFile: password, TTLSecurity: true}, {}, {Interface: "eth2"}}}},
		{spec: "{localASN: 65101}", want: least},
		{"{localASN: 1, bfd: never}", "spec.bfd: ", least},
		{withSecret("{name: bgp, key: missing}"), "spec.peers[1].passwordSecretRef: open ", least},
		{withSecret("{name: bgp, key: rack1-long}"), "it must have 1 to 80", least},
		{withSecret("{name: .., key: key}"), "is outside of the folder of secrets", least},
		{spec: "null"},
	} {
		var spec *v1alpha1.BGPConfigurationSpec
		if err := yaml.UnmarshalStrict([]byte(strings.ReplaceAll(tt.spec, "\t", " ")), &spec); err != nil {
			t.Fatal(err)
		}
		if err := c.SetBGP(spec); (err == nil) != (tt.err == "") || err != nil && !strings.Contains(err.Error(), tt.err) {
			t.Errorf("%s: %v, want %q", tt.spec, err, tt.err)
		}
		got, err := c.ReadBGP()
		if diff := cmp.Diff(tt.want, got, cmpopts.EquateComparable(netip.Addr{}, netip.Prefix{})); diff != "" || err != nil {
			t.Errorf("after %s: %v (-want +got):\n%s", tt.spec, err, diff)
		}
	}
}
