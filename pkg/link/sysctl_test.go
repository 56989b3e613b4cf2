package link

import (
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// newSysctls creates a directory of sysctls, written key=value.
func newSysctls(t *testing.T, keys ...string) *sysctls {
	t.Helper()
	s := &sysctls{root: t.TempDir()}
	for _, k := range keys {
		key, value, _ := strings.Cut(k, "=")
		path := filepath.Join(s.root, key)
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(value+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return s
}

// values returns all sysctls, sorted.
func (s *sysctls) values(t *testing.T) (all []string) {
	t.Helper()
	err := filepath.WalkDir(s.root, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		key, err := filepath.Rel(s.root, path)
		if err != nil {
			return err
		}
		value, err := s.get(key)
		all = append(all, key+"="+value)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return all
}

func TestForwarding(t *testing.T) {
	t.Parallel()
	const (
		v4 = "net/ipv4/conf/"
		v6 = "net/ipv6/conf/"
	)
	for _, tt := range []struct {
		name            string
		have            []string
		six             bool
		want, changed   []string
		complainsOfThis string
	}{
		{name: "IPv4, only for the given interface",
			have:    []string{v4 + "a/forwarding=0", v4 + "b/forwarding=0", v4 + "c/forwarding=1"},
			want:    []string{v4 + "a/forwarding=1", v4 + "b/forwarding=0", v4 + "c/forwarding=1"},
			changed: []string{v4 + "a/forwarding=1"}},
		{name: "IPv6, only for the given interface", six: true,
			have:    []string{v6 + "a/force_forwarding=0", v6 + "all/forwarding=0", v6 + "b/accept_ra=1", v6 + "default/force_forwarding=0"},
			want:    []string{v6 + "a/force_forwarding=1", v6 + "all/forwarding=0", v6 + "b/accept_ra=1", v6 + "default/force_forwarding=0"},
			changed: []string{v6 + "a/force_forwarding=1"}},
		{name: "IPv6 of an older kernel: router advertisements are still accepted", six: true,
			have:    []string{v6 + "a/accept_ra=0", v6 + "all/accept_ra=1", v6 + "all/forwarding=0", v6 + "b/accept_ra=1", v6 + "c/accept_ra=2", v6 + "default/accept_ra=1"},
			want:    []string{v6 + "a/accept_ra=0", v6 + "all/accept_ra=1", v6 + "all/forwarding=1", v6 + "b/accept_ra=2", v6 + "c/accept_ra=2", v6 + "default/accept_ra=1"},
			changed: []string{v6 + "b/accept_ra=2", v6 + "all/forwarding=1"}},
		{name: "an older kernel that forwards already", six: true,
			have: []string{v6 + "all/forwarding=1", v6 + "b/accept_ra=1"},
			want: []string{v6 + "all/forwarding=1", v6 + "b/accept_ra=1"}},
		{name: "IPv6, missing interface, or one without IPv6: forwarding between the others stays off", six: true, complainsOfThis: `"a" is gone, or has no IPv6`,
			have: []string{v6 + "all/forwarding=0", v6 + "b/accept_ra=1", v6 + "default/force_forwarding=0"},
			want: []string{v6 + "all/forwarding=0", v6 + "b/accept_ra=1", v6 + "default/force_forwarding=0"}},
		{name: "no IPv6", six: true, complainsOfThis: "no IPv6"},
		{name: "no such interface", complainsOfThis: "ipv4/conf/a/forwarding"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			s := newSysctls(t, tt.have...)
			forward := s.forwardIPv4
			if tt.six {
				forward = s.forwardIPv6
			}
			for range 2 { // the second time changes nothing
				err := forward("a")
				if (err != nil) != (tt.complainsOfThis != "") || err != nil && !strings.Contains(err.Error(), tt.complainsOfThis) {
					t.Errorf("%v, want %q", err, tt.complainsOfThis)
				}
			}
			if diff := cmp.Diff(tt.want, s.values(t)); diff != "" {
				t.Errorf("sysctls (-want +got):\n%s", diff)
			}
			if diff := cmp.Diff(tt.changed, s.changed); diff != "" {
				t.Errorf("reported changes (-want +got):\n%s", diff)
			}
		})
	}
}

// TestForwardingCommand: the suggested command has the sysctls that would be set, and nothing is
// changed.
func TestForwardingCommand(t *testing.T) {
	t.Parallel()
	const (
		v4 = "net/ipv4/conf/eth1.100/"
		v6 = "net/ipv6/conf/"
	)
	for _, tt := range []struct {
		name string
		have []string
		six  bool
		want string
	}{
		{"IPv4", []string{v4 + "forwarding=0"}, false, "sysctl -w " + v4 + "forwarding=1"},
		{"IPv4 is forwarded", []string{v4 + "forwarding=1"}, false, ""},
		{"IPv6", []string{v6 + "all/forwarding=0", v6 + "default/force_forwarding=0", v6 + "eth1.100/force_forwarding=0"}, true, "sysctl -w " + v6 + "eth1.100/force_forwarding=1"},
		{"IPv6 is forwarded", []string{v6 + "all/forwarding=0", v6 + "default/force_forwarding=0", v6 + "eth1.100/force_forwarding=1"}, true, ""},
		{"IPv6 of all interfaces", []string{v6 + "all/forwarding=1", v6 + "default/force_forwarding=0", v6 + "eth1.100/force_forwarding=0"}, true, ""},
		{"IPv6 of an older kernel", []string{v6 + "all/forwarding=0", v6 + "eth1.100/accept_ra=1"}, true, "sysctl -w " + v6 + "eth1.100/accept_ra=2 " + v6 + "all/forwarding=1"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			s := newSysctls(t, tt.have...)
			s.dryRun = true
			if got, err := s.forwardingCommand(tt.six, "eth1.100"); err != nil || got != tt.want {
				t.Errorf("%q, %v; want %q", got, err, tt.want)
			}
			if diff := cmp.Diff(tt.have, s.values(t)); diff != "" {
				t.Errorf("sysctls (-want +got):\n%s", diff)
			}
		})
	}
}

func TestRaiseNeighbourLimits(t *testing.T) {
	t.Parallel()
	const v4, v6 = "net/ipv4/neigh/default/gc_thresh", "net/ipv6/neigh/default/gc_thresh"
	for name, tt := range map[string]struct{ before, want []string }{
		"defaults": {
			[]string{v4 + "1=128", v4 + "2=512", v4 + "3=1024", v6 + "2=512", v6 + "3=1024"},
			[]string{v4 + "1=128", v4 + "2=16384", v4 + "3=32768", v6 + "2=16384", v6 + "3=32768"},
		},
		"a higher limit, and no IPv6":  {[]string{v4 + "2=512", v4 + "3=100000"}, []string{v4 + "2=16384", v4 + "3=100000"}},
		"a namespace without the keys": {},
	} {
		s := newSysctls(t, tt.before...)
		if err := s.raiseNeighbourLimits(); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		if diff := cmp.Diff(tt.want, s.values(t)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}
