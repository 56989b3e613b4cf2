// Package guest runs tests in guests of e2e/vm if they need kernel features that the
// machine may lack. These are the tests that call testutil.Require. It finds them in the
// source, compiles their packages on the machine, and runs exactly these tests in a
// guest, each in the directory of its package. A test counts as failed if it is skipped
// in the guest, or if its result is missing.
//
// The programs that the tests run are also built on the machine (binaries.Store). The
// race detector, coverage and benchmarks are not supported.
package guest

import (
	"bytes"
	"context"
	"fmt"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/underlay-cni/underlay/e2e/binaries"
	"github.com/underlay-cni/underlay/e2e/vm"
)

// parallel is the number of parallel tests in a guest. A guest has one CPU, but most
// tests mainly wait for packets.
const parallel = "4"

// Suite configures a run of packages in guests. All fields are required.
type Suite struct {
	// Root is the directory of go.mod.
	Root string
	// Scratch is a directory for compiled files. Guests have to see it, so it cannot be
	// below /run.
	Scratch string
	// Guests is the number of concurrent guests.
	Guests int
	// Timeout is the limit for the tests of one package in one guest.
	Timeout time.Duration
	// Packages are the result of Find.
	Packages []Package
}

// Result is the result of one package's tests.
type Result struct {
	Package
	// Kernels are the kernel versions (uname -r) of the guests that booted.
	Kernels []string
	// Outcomes has one element for each of Tests, in the same order.
	Outcomes []Outcome
	// Trouble describes problems that belong to no single test: a guest that crashed, a
	// panic on stderr, or a program that failed although its tests passed.
	Trouble string
}

// Run compiles the packages and runs their tests. It returns an error only if that fails
// before the tests run.
func (s Suite) Run(ctx context.Context) ([]Result, error) {
	if err := s.compile(ctx); err != nil {
		return nil, err
	}
	guests := s.guests()
	var running sync.WaitGroup
	places := make(chan struct{}, s.Guests)
	for _, g := range guests {
		places <- struct{}{}
		running.Go(func() {
			s.run(ctx, g)
			<-places
		})
	}
	running.Wait()

	results := make([]Result, len(s.Packages))
	for i, p := range s.Packages {
		results[i].Package = p
		outcomes := make(map[string]Outcome)
		for _, g := range guests {
			part := g.parts[i]
			if part.kernel != "" && !slices.Contains(results[i].Kernels, part.kernel) {
				results[i].Kernels = append(results[i].Kernels, part.kernel)
			}
			// Also evaluate guests that ended because ctx is done.
			found, trouble, err := judge(context.WithoutCancel(ctx), part)
			if err != nil {
				return nil, err
			}
			for _, o := range found {
				outcomes[o.Test] = o
			}
			results[i].Trouble += trouble
		}
		for _, name := range p.Tests {
			results[i].Outcomes = append(results[i].Outcomes, outcomes[name])
		}
	}
	return results, nil
}

// compile builds the programs for the guests.
func (s Suite) compile(ctx context.Context) error {
	programs := false
	// One go command cannot compile packages of the same name, such as pkg/vxlan and e2e/vxlan, into one folder.
	byParent := make(map[string][]string)
	for _, p := range s.Packages {
		parent := path.Dir(p.Dir)
		byParent[parent] = append(byParent[parent], "./"+p.Dir)
		programs = programs || p.Programs
	}
	for parent, dirs := range byParent {
		if err := binaries.Tests(ctx, filepath.Join(s.Scratch, parent), dirs...); err != nil {
			return err
		}
	}
	if !programs {
		return nil
	}
	store := s.store()
	for _, variables := range [][]string{nil, {"TAGS=failpoint"}} {
		if err := store.Ours(ctx, variables...); err != nil {
			return err
		}
	}
	return store.Reference(ctx, "./plugins/main/macvlan", "./plugins/main/ipvlan", "./plugins/main/bridge",
		"./plugins/main/ptp", "./plugins/ipam/host-local", "./plugins/ipam/static", "./plugins/ipam/dhcp",
		"./plugins/meta/portmap", "./plugins/meta/firewall", "./plugins/meta/tuning", "./plugins/meta/bandwidth",
		"./plugins/meta/sbr", "./plugins/meta/vrf")
}

// test returns the path of a package's test program.
func (s Suite) test(p Package) string { return filepath.Join(s.Scratch, p.Dir+".test") }

func (s Suite) store() binaries.Store { return binaries.Store(filepath.Join(s.Scratch, "programs")) }

// guest is a guest that runs a part of the tests.
type guest struct {
	kernel vm.Kernel
	parts  []*part // one for each package
}

// part is some tests of a package, with their output from one guest.
type part struct {
	Package
	kernel         string // version of the guest's kernel
	stdout, stderr bytes.Buffer
	ended          bool // exit is valid
	exit           int
	err            error // set if the guest ended before this part was complete
}

// guests distributes the tests, so that a slow package is spread over several guests.
func (s Suite) guests() []guest {
	var all []guest
	for _, kernel := range []vm.Kernel{vm.Forky, vm.Trixie} {
		guests := make([]guest, s.Guests)
		for i := range guests {
			guests[i].kernel = kernel
			for _, p := range s.Packages {
				p.Tests = nil
				guests[i].parts = append(guests[i].parts, &part{Package: p})
			}
		}
		turn := 0
		for i, p := range s.Packages {
			for _, name := range p.Tests {
				if slices.Contains(p.Iptables, name) != (kernel == vm.Trixie) {
					continue
				}
				to := guests[turn%s.Guests].parts[i]
				to.Tests = append(to.Tests, name)
				turn++
			}
		}
		all = append(all, guests...)
	}
	return all
}

// run runs a guest's tests.
func (s Suite) run(ctx context.Context, g guest) {
	var kernel bytes.Buffer
	jobs := []vm.Job{{Args: []string{"uname", "-r"}, Stdout: &kernel}}
	var dealt []*part
	for _, p := range g.parts {
		if len(p.Tests) == 0 {
			continue
		}
		dealt = append(dealt, p)
		jobs = append(jobs, vm.Job{
			Args: []string{s.test(p.Package), "-test.v=test2json", "-test.paniconexit0", "-test.timeout=" + s.Timeout.String(), "-test.parallel=" + parallel,
				"-test.run=^(" + strings.Join(p.Tests, "|") + ")$"},
			Dir:    filepath.Join(s.Root, p.Dir),
			Env:    []string{inGuest, binaries.Prebuilt + "=" + string(s.store())},
			Stdout: &p.stdout,
			Stderr: &p.stderr,
		})
	}
	if len(dealt) == 0 {
		return
	}
	exits, err := vm.Run(ctx, g.kernel, jobs...)
	for i, p := range dealt {
		p.kernel = strings.TrimSpace(kernel.String())
		switch ended := len(exits) - 1; { // without uname
		case i < ended:
			p.ended, p.exit = true, exits[i+1]
		case i == max(ended, 0):
			p.err = err
		default:
			p.err = fmt.Errorf("not run: the guest ended while %s ran", dealt[max(ended, 0)].Dir)
		}
	}
}
