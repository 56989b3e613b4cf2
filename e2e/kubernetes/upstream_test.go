//go:build upstream

package kubernetes_test

import (
	"bytes"
	"cmp"
	"context"
	"flag"
	"fmt"
	"hash/crc32"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
)

// This file is `make test-upstream`. A suite is a program, which upstream.sh builds. With -specs it prints a line "spec NAME" for each
// of its specs; with -spec NAME it runs one, and prints "result STATE MESSAGE". Tabs separate the words.

var (
	upstreamNetwork = flag.String("network", "macvlan", "primary network: macvlan, hostgw, vxlan, or reference for ptp with host-local")
	upstreamProxy   = flag.String("proxy", "nftables", "mode of kube-proxy: nftables or iptables")
	upstreamSuite   = flag.String("suite", "", "network or clusterpolicy; both by default")
	upstreamFocus   = flag.String("focus", "", "run only the specs that match this regular expression")
	upstreamSkip    = flag.String("skip", "", "do not run the specs that match this regular expression")
	upstreamJobs    = flag.Int("jobs", 8, "how many specs of the suite network run at once")
	upstreamAgain   = flag.Bool("again", false, "also run the specs that have passed")
)

// exception is something about the specs that match an expression, on all networks or on one.
type exception struct{ network, specs, cause string }

// notRun are the specs that this cluster cannot run.
var notRun = []exception{
	{"", `LoadBalancers|Provider:`, "needs a cloud"},
	{"", `Feature:Networking-(IPv4|IPv6|DNS)`, "needs the Internet"},
	{"", `Disruptive`, "needs SSH, or the control plane and kube-proxy in pods"},
	{"", `DNS configMap nameserver`, "changes the DNS server of the cluster"},
	{"", `SCTPConnectivity`, "needs a kernel with SCTP"},
	{"", `KubeProxyNFAcct|LocalhostNodePorts`, "needs options of kube-proxy"},
	{"", `Feature:(Networking-Performance|PerformanceDNS)`, "measures speed"},
	{"reference", `NetworkPolicy between server and client|^CNP`, "the reference plugins enforce no policies"},
}

// knownFailures are the specs that run, and may fail.
var knownFailures = []exception{
	{"macvlan", `should set TCP CLOSE_WAIT timeout`, "it looks into the conntrack of the client's node, which a connection from macvlan does not pass"},
}

var (
	// These change what all specs share.
	runsAlone = regexp.MustCompile(`\[Serial\]|Service CIDRs should`)
	// These listen at the same ports of the nodes, so they run one after the other.
	usesNodePorts = regexp.MustCompile(`endpoints using hostNetwork|hostNetwork: true`)
	// These need two nodes in each of three zones.
	needsSixNodes = regexp.MustCompile(`Traffic Distribution .*(on multiple nodes|fall back to same zone)`)
)

// causeOf returns the cause of the first exception for a spec, or "".
func causeOf(exceptions []exception, spec string) string {
	for _, e := range exceptions {
		if (e.network == "" || e.network == *upstreamNetwork) && regexp.MustCompile(e.specs).MatchString(spec) {
			return e.cause
		}
	}
	return ""
}

// TestUpstream runs the specs that have not passed yet. It fails unless each of the chosen specs has passed or is a known failure.
func TestUpstream(t *testing.T) {
	suites := []string{"network", "clusterpolicy"}
	if _, ok := upstreamNetworks[*upstreamNetwork]; !ok {
		t.Fatalf("NETWORK=%s: want macvlan, hostgw, vxlan or reference", *upstreamNetwork)
	}
	if *upstreamProxy != "nftables" && *upstreamProxy != "iptables" {
		t.Fatalf("PROXY=%s: want nftables or iptables", *upstreamProxy)
	}
	if *upstreamSuite != "" && !slices.Contains(suites, *upstreamSuite) {
		t.Fatalf("SUITE=%s: want network or clusterpolicy", *upstreamSuite)
	}
	t.Setenv("GOGC", "300") // memory for time, in all programs outside of pods
	ctx, stop := signal.NotifyContext(t.Context(), syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()
	results := openResults(t)
	var all, chosen []string
	for _, suite := range suites {
		specs := listSpecs(t, suite)
		all = append(all, specs...)
		if cmp.Or(*upstreamSuite, suite) != suite {
			continue
		}
		specs = choose(t, specs)
		chosen = append(chosen, specs...)
		bySize := map[int][]string{}
		for _, spec := range specs {
			if *upstreamAgain || results.last(t, spec).state != "passed" {
				bySize[nodesFor(suite, spec)] = append(bySize[nodesFor(suite, spec)], spec)
			}
		}
		for nodes := range 7 {
			if len(bySize[nodes]) > 0 && ctx.Err() == nil {
				t.Run(fmt.Sprint(suite, " on ", nodes, " nodes"), func(t *testing.T) {
					startUpstreamCluster(interruptible{t, ctx}, nodes, results).runSpecs(ctx, suite, bySize[nodes])
				})
			}
		}
	}
	results.printTable(t, all)
	if len(chosen) == 0 {
		t.Error("no spec that can run matches SUITE, FOCUS and SKIP")
	}
	open := slices.DeleteFunc(chosen, func(spec string) bool {
		state := results.last(t, spec).state
		return state == "passed" || state == "failed" && causeOf(knownFailures, spec) != ""
	})
	if len(open) > 0 {
		t.Errorf("%d of the chosen specs have not passed; the same command runs them again", len(open))
	}
}

func nodesFor(suite, spec string) int {
	switch {
	case suite == "clusterpolicy":
		return 2
	case needsSixNodes.MatchString(spec):
		return 6
	}
	return 3
}

func listSpecs(t *testing.T, suite string) []string {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), filepath.Join(*programs, suite+".test"), "-specs").CombinedOutput()
	var specs []string
	for line := range strings.Lines(string(out)) {
		if spec, ok := strings.CutPrefix(strings.TrimSuffix(line, "\n"), "spec\t"); ok {
			specs = append(specs, spec)
		}
	}
	if err != nil || len(specs) == 0 {
		t.Fatalf("list the specs of %s: %v\n%s", suite, err, out)
	}
	slices.Sort(specs)
	return specs
}

// choose returns the specs that the flags ask for, and that can run.
func choose(t *testing.T, specs []string) []string {
	t.Helper()
	focus, err := regexp.Compile(*upstreamFocus)
	if err != nil {
		t.Fatalf("FOCUS: %v", err)
	}
	skip, err := regexp.Compile(cmp.Or(*upstreamSkip, "^$"))
	if err != nil {
		t.Fatalf("SKIP: %v", err)
	}
	return slices.DeleteFunc(slices.Clone(specs), func(spec string) bool {
		return !focus.MatchString(spec) || skip.MatchString(spec) || causeOf(notRun, spec) != ""
	})
}

func specID(spec string) string { return fmt.Sprintf("%08x", crc32.ChecksumIEEE([]byte(spec))) }

// runSpecs returns when the specs have run, or ctx has ended.
func (c *upstreamCluster) runSpecs(ctx context.Context, suite string, specs []string) {
	// By ID, specs that compute are mixed with those that wait.
	slices.SortFunc(specs, func(a, b string) int { return cmp.Compare(specID(a), specID(b)) })
	var alone, inTurn, together []string
	for _, spec := range specs {
		switch {
		case suite == "clusterpolicy" || runsAlone.MatchString(spec):
			alone = append(alone, spec)
		case usesNodePorts.MatchString(spec):
			inTurn = append(inTurn, spec)
		default:
			together = append(together, spec)
		}
	}
	run := func(specs ...string) error {
		for _, spec := range specs {
			if err := c.runSpec(ctx, suite, spec); err != nil {
				return err
			}
		}
		return nil
	}
	var jobs errgroup.Group
	jobs.SetLimit(max(1, *upstreamJobs))
	jobs.Go(func() error { return run(inTurn...) })
	for _, spec := range together {
		jobs.Go(func() error { return run(spec) })
	}
	c.must(jobs.Wait())
	c.must(run(alone...))
}

// runSpec runs a spec on the router, and records its result. A spec that ctx interrupts has none.
func (c *upstreamCluster) runSpec(ctx context.Context, suite, spec string) error {
	if ctx.Err() != nil {
		return nil
	}
	began := time.Now()
	log, err := os.Create(filepath.Join(c.logs, specID(spec)+".log"))
	if err != nil {
		return err
	}
	defer log.Close()
	args := []string{"-spec", spec, "-kubeconfig", filepath.Join(c.dir, "admin.kubeconfig"), "-test.v"}
	if suite == "network" {
		args = append(args, "-provider=skeleton", fmt.Sprint("-num-nodes=", len(c.nodes)), "-kubectl-path", filepath.Join(*programs, "kubectl"), "-ginkgo.timeout=20m")
	}
	cmd := exec.CommandContext(ctx, filepath.Join(*programs, suite+".test"), args...)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.Env = append(os.Environ(), "HOME="+c.dir, "GOMAXPROCS=1")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // Ctrl-C would look like a failure of the spec
	if err := c.cp.Do(cmd.Start); err != nil && ctx.Err() == nil {
		return err
	}
	exit := cmd.Wait()
	if ctx.Err() != nil {
		return nil
	}
	text, err := os.ReadFile(log.Name())
	if err != nil {
		return err
	}
	r := result{state: "failed", spec: spec, took: time.Since(began), commit: c.commit, versions: c.versions, log: log.Name(), message: fmt.Sprint("no result: ", exit)}
	if _, line, ok := bytes.Cut(text, []byte("\nresult\t")); ok {
		line, _, _ = bytes.Cut(line, []byte("\n"))
		if state, message, _ := strings.Cut(string(line), "\t"); state != "passed" || exit == nil {
			r.state, r.message = state, message
		}
	}
	return c.results.add(r)
}
