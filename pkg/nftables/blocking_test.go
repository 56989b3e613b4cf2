package nftables

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestBlockingChains(t *testing.T) {
	t.Parallel()
	const fw = "nft 'add table inet fw; add chain inet fw f1 { type filter hook forward priority 0; policy drop; }'"
	tests := []struct {
		name   string
		script string
		want   []string
	}{
		{name: "nothing"},
		{name: "accepting", script: "iptables-nft -P FORWARD ACCEPT; iptables-nft -P INPUT DROP; iptables-nft -A FORWARD -j REJECT; iptables-nft -A FORWARD -i lo -j DROP"},
		{
			name: "Docker", script: "iptables-nft -P FORWARD DROP; iptables-nft -N DOCKER-USER; iptables-nft -I FORWARD -j DOCKER-USER",
			want: []string{"ip filter FORWARD (nft) drops what our table accepts; run: iptables-nft -I DOCKER-USER -m mark --mark 0x1000/0x1000 -j ACCEPT"},
		},
		{
			name: "IPv6, and no Docker", script: "ip6tables-nft -P FORWARD DROP",
			want: []string{"ip6 filter FORWARD (nft) drops what our table accepts; run: ip6tables-nft -I FORWARD -m mark --mark 0x1000/0x1000 -j ACCEPT"},
		},
		{
			name: "nftables", script: fw,
			want: []string{"inet fw f1 (nft) drops what our table accepts; run: nft insert rule inet fw f1 meta mark and 0x1000 != 0 accept"},
		},
		{
			name: "last rule of iptables", script: "iptables-nft -A FORWARD -i lo -j DROP; iptables-nft -A FORWARD -j REJECT --reject-with icmp-host-prohibited",
			want: []string{"ip filter FORWARD (nft) drops what our table accepts; run: iptables-nft -I FORWARD -m mark --mark 0x1000/0x1000 -j ACCEPT"},
		},
		{
			name:   "last rule of nftables",
			script: "nft 'add table ip fw; add chain ip fw f1 { type filter hook forward priority 0; }; add rule ip fw f1 counter drop'",
			want:   []string{"ip fw f1 (nft) drops what our table accepts; run: nft insert rule ip fw f1 meta mark and 0x1000 != 0 accept"},
		},
		{
			name:   "firewalld",
			script: "nft 'add table inet firewalld; add chain inet firewalld filter_FORWARD { type filter hook forward priority filter + 10; }; add rule inet firewalld filter_FORWARD ct state invalid drop; add rule inet firewalld filter_FORWARD log reject with icmpx type admin-prohibited'",
			want:   []string{"inet firewalld filter_FORWARD (nft) drops what our table accepts; run: nft insert rule inet firewalld filter_FORWARD meta mark and 0x1000 != 0 accept"},
		},
		{
			name: "rules of many kinds",
			script: `nft 'table inet fw { set seen { type ipv4_addr; flags dynamic; }; chain other { }
				chain f1 { type filter hook forward priority 0;
				ct state vmap { established : jump other, invalid : drop }; ct original ip daddr 192.0.2.1 return
				tcp flags syn tcp option maxseg size set rt mtu; fib saddr . iif oif missing drop; meta mark set meta mark << 1
				ip dscp cs1 limit rate 5/second log prefix "x" drop; add @seen { ip saddr counter }; iifname "e*" tcp dport 1-9 drop
				counter drop; }; }'`,
			want: []string{"inet fw f1 (nft) drops what our table accepts; run: nft insert rule inet fw f1 meta mark and 0x1000 != 0 accept"},
		},
		{
			name: "matches of iptables",
			script: `iptables-nft -A FORWARD -m conntrack --ctstate INVALID -m addrtype --dst-type LOCAL -p tcp --dport 80 -j DROP
				iptables-nft -A FORWARD -m comment --comment last -j DROP`,
			want: []string{"ip filter FORWARD (nft) drops what our table accepts; run: iptables-nft -I FORWARD -m mark --mark 0x1000/0x1000 -j ACCEPT"},
		},
		{
			name: "both", script: "iptables-nft -P FORWARD DROP; iptables-nft -N DOCKER-USER\n" + fw,
			want: []string{
				"ip filter FORWARD (nft) drops what our table accepts; run: iptables-nft -I DOCKER-USER -m mark --mark 0x1000/0x1000 -j ACCEPT",
				"inet fw f1 (nft) drops what our table accepts; run: nft insert rule inet fw f1 meta mark and 0x1000 != 0 accept",
			},
		},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			s := newSpace(t)
			s.sh(t, tt.script)
			r := s.reconciler(t, Config{})
			must(t, r.Apply(t.Context(), all)) // our own table does not count as blocking
			if diff := cmp.Diff(tt.want, s.drops(t)); diff != "" {
				t.Errorf("(-want +got):\n%s", diff)
			}
			found, err := FindBlockingChains(t.Context(), s.ns)
			must(t, err)
			for range 2 { // the second time, packets already pass
				for _, d := range found {
					must(t, d.Fix(t.Context(), s.ns))
				}
				if found, err = FindBlockingChains(t.Context(), s.ns); err != nil || len(found) != len(tt.want) {
					t.Errorf("after the command: %v, %v", found, err)
				}
				for _, d := range found {
					if !d.MarkAccepted || d.String() != d.Name+" drops by default, and lets marked packets pass" {
						t.Errorf("after the command: %s", d)
					}
				}
			}
			if got := strings.Count(s.sh(t, "nft list ruleset"), "accept\n"); got != len(tt.want) {
				t.Errorf("%d rules that accept, want %d", got, len(tt.want))
			}
		})
	}
}

// drops returns the result of FindBlockingChains.
func (s space) drops(t testing.TB) []string {
	t.Helper()
	found, err := FindBlockingChains(t.Context(), s.ns)
	must(t, err)
	var out []string
	for _, d := range found {
		out = append(out, d.String())
	}
	return out
}

// TestWithoutPrograms: the table is written, and a chain of nftables is found and gets its rule, on a host without nft.
func TestWithoutPrograms(t *testing.T) {
	s := newSpace(t)
	s.sh(t, "nft 'add table inet fw; add chain inet fw f1 { type filter hook forward priority 0; policy drop; }'")
	path := os.Getenv("PATH")
	t.Setenv("PATH", t.TempDir())
	must(t, s.reconciler(t, Config{}).Apply(t.Context(), all))
	found, err := FindBlockingChains(t.Context(), s.ns)
	if err != nil || len(found) != 1 {
		t.Fatalf("found %v, %v", found, err)
	}
	must(t, found[0].Fix(t.Context(), s.ns))
	if err := (BlockingChain{Command: []string{"iptables-nft"}}).Fix(t.Context(), nil); !errors.Is(err, exec.ErrNotFound) {
		t.Errorf("without iptables: %v", err)
	}
	t.Setenv("PATH", path)
	if diff := cmp.Diff(allShown, withoutSums(s.shows(t))); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
	if got := s.sh(t, "nft list table inet fw"); !strings.Contains(got, "meta mark & 0x00001000 != 0x00000000 accept") {
		t.Errorf("no rule was added:\n%s", got)
	}
}

// TestCommand: the rule that an administrator adds with the command is recognised.
func TestCommand(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.sh(t, "nft 'add table inet fw; add chain inet fw f1 { type filter hook forward priority 0; policy drop; }'")
	_, command, _ := strings.Cut(s.drops(t)[0], "run: ")
	s.sh(t, command)
	if diff := cmp.Diff([]string{"inet fw f1 (nft) drops by default, and lets marked packets pass"}, s.drops(t)); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

// TestWithoutIPTables: the container image has an iptables-nft that fails if the host has none.
func TestWithoutIPTables(t *testing.T) {
	s := newSpace(t)
	s.sh(t, "iptables-nft -P FORWARD DROP")
	dir := t.TempDir()
	must(t, os.WriteFile(filepath.Join(dir, "iptables-nft"), []byte("#!/bin/sh\nexit 1\n"), 0o755))
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))
	want := []string{"ip filter FORWARD (nft) drops what our table accepts; run: nft insert rule ip filter FORWARD meta mark and 0x1000 != 0 accept"}
	if diff := cmp.Diff(want, s.drops(t)); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

// If iptables cannot check for the rule, the chain is reported, and Fix does not add a rule that may exist.
func TestCheckFails(t *testing.T) {
	t.Parallel()
	added := filepath.Join(t.TempDir(), "added")
	var c BlockingChain
	c.useIPTables(t.Context(), false, "sh", "-c", `[ "$0" = -I ] || exit 2; touch `+added)
	if err := c.Fix(t.Context(), nil); err == nil || c.MarkAccepted {
		t.Errorf("Fix: %v; MarkAccepted: %v", err, c.MarkAccepted)
	}
	if _, err := os.Stat(added); err == nil {
		t.Error("the rule was added")
	}
}

// nft does not list the rules of legacy iptables.
func TestLegacy(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "iptables")
	ns := testutil.NewNetns(t)
	find := func() (found []BlockingChain) {
		t.Helper()
		must(t, ns.Do(func() (err error) {
			found, err = findLegacy(t.Context())
			return err
		}))
		return found
	}
	if found := find(); len(found) != 0 {
		t.Errorf("chains found although legacy iptables is unused: %v", found)
	}
	testutil.Exec(t, ns, "sh", "-ec", "iptables-legacy -P FORWARD DROP; iptables-legacy -N DOCKER-USER; iptables-legacy -I FORWARD -j DOCKER-USER")
	want := "[filter FORWARD (iptables-legacy) drops what our table accepts; run: iptables-legacy --wait -I DOCKER-USER -m mark --mark 0x1000/0x1000 -j ACCEPT]"
	found := find()
	if got := fmt.Sprint(found); got != want {
		t.Fatalf("got\n%s, want\n%s", got, want)
	}
	must(t, found[0].Fix(t.Context(), ns))
	if found := find(); len(found) != 1 || !found[0].MarkAccepted {
		t.Errorf("after the command: %v", found)
	}
	for last, want := range map[string]int{"-i lo -j DROP": 0, "-j DROP": 1, "-j REJECT --reject-with icmp-host-prohibited": 1} {
		testutil.Exec(t, ns, "sh", "-ec", "iptables-legacy -P FORWARD ACCEPT; iptables-legacy -F FORWARD; iptables-legacy -A FORWARD -i lo -j DROP; iptables-legacy -A FORWARD "+last)
		if found := find(); len(found) != want {
			t.Errorf("last rule %s: %v", last, found)
		}
	}
}
