package nftables

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/netns"
)

// mark is the bit of the packet mark that our tables set on accepted packets. Others clear or act on most bits: Calico on 0xffff0000, the
// plugin portmap and Podman on 0x2000, kube-proxy on 0x4000 and 0x8000, Cilium on 0xf00.
const mark = 0x1000

// BlockingChain is a chain of another program that drops forwarded packets: by its policy, or by a last rule that matches all packets.
// An accept in our table cannot override it.
type BlockingChain struct {
	// Name of the chain, with its table: "ip filter FORWARD (nft)".
	Name string
	// Command lets marked packets pass. It has to run again when the chain is recreated.
	Command []string
	// MarkAccepted: marked packets pass already.
	MarkAccepted bool

	// native is the chain, unless it belongs to an iptables program.
	native *nftables.Chain
	// checkErr is why it is unknown whether marked packets pass.
	checkErr error
}

func (c BlockingChain) String() string {
	if c.MarkAccepted {
		return fmt.Sprintf("%s drops by default, and lets marked packets pass", c.Name)
	}
	return fmt.Sprintf("%s drops what our table accepts; run: %s", c.Name, strings.Join(c.Command, " "))
}

// FindBlockingChains finds the blocking chains in the namespace ns; nil means that of the calling thread. It
// looks at the base chains of nftables, among them those of firewalld and those that Docker makes
// with iptables-nft, and at FORWARD of legacy iptables, which are not in nftables. Rules that drop
// some packets only are left out: they may have reasons.
func FindBlockingChains(ctx context.Context, ns *netns.NS) (found []BlockingChain, err error) {
	err = ns.Do(func() error {
		err := connect(nil, func(c *nftables.Conn) (err error) {
			found, err = findNFT(ctx, c)
			return err
		})
		legacy, lerr := findLegacy(ctx)
		found = append(found, legacy...)
		return errors.Join(err, lerr)
	})
	if err != nil {
		err = fmt.Errorf("find chains that drop forwarded packets: %w", err)
	}
	return found, err
}

// Fix adds the rule of the command, unless marked packets pass already. It runs the command only if the chain belongs to an
// iptables program.
func (c BlockingChain) Fix(ctx context.Context, ns *netns.NS) error {
	if c.checkErr != nil {
		return c.checkErr // the rule may exist, and the command would add it again
	}
	if c.MarkAccepted {
		return nil
	}
	if c.native != nil {
		return connect(ns, func(conn *nftables.Conn) error {
			conn.InsertRule(&nftables.Rule{Table: c.native.Table, Chain: c.native, Exprs: acceptMarked()})
			return conn.Flush()
		})
	}
	return ns.Do(func() error {
		_, err := run(ctx, c.Command...)
		return err
	})
}

// acceptMarked is "meta mark and 0x1000 != 0 accept".
func acceptMarked() []expr.Any {
	return slices.Concat(hasBit(&expr.Meta{Key: expr.MetaKeyMARK, Register: 1}, mark), accept())
}

// findNFT finds the blocking chains of nftables. It goes on after a chain whose rules it cannot read.
func findNFT(ctx context.Context, conn *nftables.Conn) (found []BlockingChain, err error) {
	chains, err := conn.ListChains()
	if err != nil {
		return nil, err
	}
	families := map[nftables.TableFamily]string{
		nftables.TableFamilyIPv4: "ip", nftables.TableFamilyIPv6: "ip6", nftables.TableFamilyINet: "inet",
	}
	var errs []error
	for _, c := range chains {
		if c.Hooknum == nil || *c.Hooknum != unix.NF_INET_FORWARD || families[c.Table.Family] == "" {
			continue
		}
		where := []string{families[c.Table.Family], c.Table.Name, c.Name}
		b := BlockingChain{Name: strings.Join(where, " ") + " (nft)"}
		rules, err := conn.GetRules(c.Table, c)
		if err != nil {
			err = fmt.Errorf("chain %s: %w", b.Name, err)
			errs = append(errs, err)
		}
		if (c.Policy == nil || *c.Policy != nftables.ChainPolicyDrop) && !endsInDrop(rules) {
			continue
		}
		if program := iptablesOf(ctx, c); program != "" {
			docker := slices.ContainsFunc(chains, func(o *nftables.Chain) bool { return *o.Table == *c.Table && o.Name == dockerUser })
			b.useIPTables(ctx, docker, program)
		} else {
			b.Command = slices.Concat([]string{"nft", "insert", "rule"}, where,
				[]string{"meta", "mark", "and", fmt.Sprintf("%#x", mark), "!=", "0", "accept"})
			b.MarkAccepted = slices.ContainsFunc(rules, func(r *nftables.Rule) bool { return reflect.DeepEqual(r.Exprs, acceptMarked()) })
			b.native, b.checkErr = c, err
		}
		found = append(found, b)
	}
	return found, errors.Join(errs...)
}

// endsInDrop reports whether the last rule of a chain drops or rejects all packets.
func endsInDrop(rules []*nftables.Rule) bool {
	if len(rules) == 0 {
		return false
	}
	for _, e := range rules[len(rules)-1].Exprs {
		switch e := e.(type) {
		case *expr.Counter, *expr.Log:
		case *expr.Match: // of iptables
			if e.Name != "comment" {
				return false
			}
		case *expr.Verdict:
			return e.Kind == expr.VerdictDrop
		case *expr.Reject:
			return true
		case *expr.Target: // of iptables
			return e.Name == "REJECT"
		default:
			return false
		}
	}
	return false
}

// iptablesOf is the iptables program that a chain belongs to; "" for none. If there is one, it has to add the rule:
// iptables 1.8.7 lists a rule of nftables without the mark, and saves one that accepts all packets.
func iptablesOf(ctx context.Context, c *nftables.Chain) string {
	program := map[nftables.TableFamily]string{
		nftables.TableFamilyIPv4: "iptables-nft", nftables.TableFamilyIPv6: "ip6tables-nft",
	}[c.Table.Family]
	if program == "" || c.Table.Name != "filter" || c.Name != "FORWARD" {
		return ""
	}
	// The container image always has this program, which fails if the host does not have it.
	if _, err := run(ctx, program, "--version"); err != nil && !errors.Is(err, context.DeadlineExceeded) {
		return ""
	}
	return program
}

// dockerUser is the chain that Docker leaves to its users. It comes before Docker's own.
const dockerUser = "DOCKER-USER"

// findLegacy asks legacy iptables only if it is in use: the question alone makes the kernel load
// its tables.
func findLegacy(ctx context.Context) (found []BlockingChain, err error) {
	for _, f := range []struct{ tables, program string }{
		{"/proc/thread-self/net/ip_tables_names", "iptables-legacy"},
		{"/proc/thread-self/net/ip6_tables_names", "ip6tables-legacy"},
	} {
		loaded, rerr := os.ReadFile(f.tables)
		if rerr != nil || !slices.Contains(strings.Fields(string(loaded)), "filter") {
			continue // the kernel has no legacy iptables, or it is not in use
		}
		rules, rerr := run(ctx, f.program, "--wait", "--list-rules")
		if rerr != nil {
			err = errors.Join(err, rerr)
			continue
		}
		lines := strings.Split(rules, "\n")
		last := ""
		for _, l := range lines {
			if strings.HasPrefix(l, "-A FORWARD ") {
				last = l
			}
		}
		if !slices.Contains(lines, "-P FORWARD DROP") && last != "-A FORWARD -j DROP" && !strings.HasPrefix(last, "-A FORWARD -j REJECT") {
			continue
		}
		c := BlockingChain{Name: fmt.Sprintf("filter FORWARD (%s)", f.program)}
		c.useIPTables(ctx, slices.Contains(lines, "-N "+dockerUser), f.program, "--wait")
		found = append(found, c)
	}
	return found, err
}

// useIPTables sets the command of an iptables program, which may have options, and finds out whether it has been run.
func (c *BlockingChain) useIPTables(ctx context.Context, docker bool, program ...string) {
	chain := "FORWARD"
	if docker {
		chain = dockerUser
	}
	rule := []string{chain, "-m", "mark", "--mark", fmt.Sprintf("%#x/%#x", mark, mark), "-j", "ACCEPT"}
	c.Command = slices.Concat(program, []string{"-I"}, rule)
	_, err := run(ctx, slices.Concat(program, []string{"-C"}, rule)...)
	c.MarkAccepted = err == nil
	if exit := (*exec.ExitError)(nil); !errors.As(err, &exit) || exit.ExitCode() != 1 { // 1: the rule is missing
		c.checkErr = err
	}
}

// timeout limits each call of iptables, which waits for the lock of other programs.
const timeout = 10 * time.Second

// run runs a program and returns what it prints.
func run(ctx context.Context, words ...string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, words[0], words[1:]...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s", strings.Join(words, " "), cmp.Or(context.Cause(ctx), err), strings.TrimSpace(stderr.String()))
	}
	return string(out), nil
}
