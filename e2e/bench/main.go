// Command bench measures the macvlan, ipvlan and underlay binaries in comparison with the
// reference plugins and with a program (package baseline) that makes only the netlink
// calls of an attachment. It calls all of them through libcni, as a runtime does, in
// rounds of changing order, so that other load on the machine affects all of them. The
// ratios are therefore more reliable than the milliseconds.
//
// It runs in its own mount and network namespace. The parent, eth1, is a veth whose other
// end is in a second namespace with the gateway's addresses. Every attachment gets a new
// namespace, which is created before and removed after the measurement. Ledgers are in
// memory, audit logs and host-local's files on disk.
//
// ipvlan is measured in a guest (e2e/vm) with the necessary kernel. The guest is several
// times slower, so only the ratios are meaningful.
//
// A large cluster is many agents in one process (e2e/scale) with one etcd. On a busy
// machine, their CPU time and requests are more reliable than the elapsed time. The
// memory of an agent is measured on a real one, in clusters whose other nodes exist only
// in the datastore.
//
// Routes, neighbours and FDB entries of many peers are measured without a cluster
// (package peers), in comparison with flannel's calls.
//
// The paths of packets between two hosts (package path) are compared in pairs, as
// ratios with an interval.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"syscall"

	"github.com/underlay-cni/underlay/e2e/binaries"
	"github.com/underlay-cni/underlay/e2e/vm"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// Environment variables of the measuring processes.
const (
	// scratchEnv is the directory that the parent process prepared.
	scratchEnv = "UNDERLAY_BENCH_SCRATCH"
	// guestEnv is set in a guest.
	guestEnv = "UNDERLAY_BENCH_GUEST"
)

// options are the command-line options.
type options struct {
	bin     string         // directory of our binaries
	dir     string         // where the scratch directory is created
	rounds  int            // attachments per variant, one at a time
	workers int            // concurrent attachments
	only    *regexp.Regexp // sections to run
	scale   bool           // include the sections for a large node and a large cluster
	agents  int            // number of agents in the large cluster
	json    bool           // JSON instead of tables
	svg     string         // output file for the chart; empty for none
}

func main() {
	testutil.Isolate()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context) error {
	o, err := parse()
	if err != nil {
		return err
	}
	if scratch := os.Getenv(scratchEnv); scratch != "" {
		o.bin = oursDir(scratch)
		report, err := inside(ctx, o, scratch)
		if err != nil {
			return err
		}
		return json.NewEncoder(os.Stdout).Encode(report)
	}
	report, err := outside(ctx, o)
	if err != nil {
		return err
	}
	if o.svg != "" {
		if err := report.draw(o.svg); err != nil {
			return fmt.Errorf("-svg: %w", err)
		}
	}
	if o.json {
		encoder := json.NewEncoder(os.Stdout)
		encoder.SetIndent("", "  ")
		return encoder.Encode(report)
	}
	return report.print(os.Stdout)
}

func parse() (options, error) {
	var o options
	var only string
	flag.StringVar(&o.bin, "bin", "bin", "folder of our binaries")
	flag.StringVar(&o.dir, "dir", "/var/tmp", "folder on a disk, for audit logs and host-local")
	flag.IntVar(&o.rounds, "rounds", 240, "attachments per variant, one at a time; other sections scale with it")
	flag.IntVar(&o.workers, "workers", 8, "attachments at once")
	flag.StringVar(&only, "run", "", "run only the sections that match: one, cost, many, ipv6, levels, agent, peers, path, resident, scale, crowd, ipvlan")
	flag.BoolVar(&o.scale, "scale", false, "also attach 128 pods to 16 networks each, make 5,000 routes as flannel does, and start a crowd of agents (10 minutes more)")
	flag.IntVar(&o.agents, "agents", 1000, "agents in the crowd; on two processors 300 say more about the agents, and less about the machine")
	flag.BoolVar(&o.json, "json", false, "print JSON")
	flag.StringVar(&o.svg, "svg", "", "also draw the sections one and levels into this file")
	flag.Parse()
	if flag.NArg() > 0 {
		return o, fmt.Errorf("unknown argument %q", flag.Arg(0))
	}
	if o.rounds < 1 || o.workers < 1 || o.agents < 1 {
		return o, errors.New("-rounds, -workers and -agents start at 1")
	}
	var err error
	if o.only, err = regexp.Compile(only); err != nil {
		return o, fmt.Errorf("-run: %w", err)
	}
	if o.svg != "" && !(o.only.MatchString("one") && o.only.MatchString("levels")) {
		return o, fmt.Errorf("-svg draws the sections one and levels, which -run %q leaves out", only)
	}
	if o.bin, err = filepath.Abs(o.bin); err != nil {
		return o, err
	}
	return o, nil
}

// outside builds the plugins to compare with while the network is available, and restarts
// this program in the namespaces where it measures.
func outside(ctx context.Context, o options) (r *Report, err error) {
	if r, err = newReport(o.workers); err != nil {
		return nil, err
	}
	if err := r.readGoVersion(o.bin); err != nil {
		return nil, err
	}
	scratch, err := os.MkdirTemp(o.dir, "underlay-bench-")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(scratch)) }()
	fmt.Fprintln(os.Stderr, "building the reference plugins and the baseline")
	built := filepath.Join(scratch, "built")
	if err := binaries.Reference(ctx, referenceDir(built), "./plugins/main/macvlan", "./plugins/main/ipvlan", "./plugins/main/bridge", "./plugins/ipam/host-local"); err != nil {
		return nil, err
	}
	if err := binaries.Package(ctx, baselineDir(built), "./e2e/bench/baseline"); err != nil {
		return nil, err
	}
	// Copies are measured, because `make install` copies, too. The page cache keeps a
	// copied file in larger folios than one that a linker wrote, which makes it start up
	// to 7 % faster.
	for from, to := range map[string]string{o.bin: oursDir(scratch), built: scratch} {
		if err := os.CopyFS(to, os.DirFS(from)); err != nil {
			return nil, err
		}
	}

	ran := false
	for _, place := range []struct {
		guest bool
		run   func(context.Context, io.Writer, string) error
	}{{false, inNamespaces}, {true, inGuest}} {
		if len(o.wanted(place.guest)) == 0 {
			continue
		}
		ran = true
		var out bytes.Buffer
		if err := place.run(ctx, &out, scratch); err != nil {
			return nil, fmt.Errorf("measure: %w", err)
		}
		var part Report
		if err := json.Unmarshal(out.Bytes(), &part); err != nil {
			return nil, fmt.Errorf("measure: read the report: %w", err)
		}
		if place.guest {
			r.Guest = part.Machine.Kernel
		}
		r.Series = append(r.Series, part.Series...)
		r.Figures = append(r.Figures, part.Figures...)
		r.Paths = append(r.Paths, part.Paths...)
		r.Budgets = append(r.Budgets, part.Budgets...)
	}
	if !ran {
		return nil, fmt.Errorf("-run %q: no section of that name", o.only)
	}
	return r, nil
}

// inNamespaces runs this program in new namespaces. The kernel removes them with all
// links and mounts when the program ends.
func inNamespaces(ctx context.Context, stdout io.Writer, scratch string) error {
	again := exec.CommandContext(ctx, "/proc/self/exe", os.Args[1:]...)
	again.Env = append(os.Environ(), scratchEnv+"="+scratch)
	again.Stdout, again.Stderr = stdout, os.Stderr
	again.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS | syscall.CLONE_NEWNET}
	return again.Run()
}

// inGuest runs this program in a guest.
func inGuest(ctx context.Context, stdout io.Writer, scratch string) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	here, err := os.Getwd()
	if err != nil {
		return err
	}
	exits, err := vm.Run(ctx, vm.Forky, vm.Job{
		Args: append([]string{self}, os.Args[1:]...), Dir: here,
		Env:    []string{scratchEnv + "=" + scratch, guestEnv + "=1"},
		Stdout: stdout, Stderr: os.Stderr,
	})
	if err == nil && exits[0] != 0 {
		err = fmt.Errorf("exit status %d in the guest", exits[0])
	}
	return err
}

func oursDir(scratch string) string { return filepath.Join(scratch, "ours") }

func referenceDir(scratch string) string { return filepath.Join(scratch, "reference") }

func baselineDir(scratch string) string { return filepath.Join(scratch, "baseline") }
