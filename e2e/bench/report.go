package main

import (
	"bufio"
	"bytes"
	"debug/buildinfo"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"golang.org/x/sys/unix"
)

// Sections of the report.
const (
	sectionOne      = "macvlan, one at a time"
	sectionCost     = "what an ADD of macvlan with IPAM is made of"
	sectionMany     = "macvlan, several at once"
	sectionIPv6     = "macvlan, IPv6 with a gateway"
	sectionLevels   = "IPAM alone, addresses of a /16 allocated"
	sectionScale    = "128 pods x 16 networks"
	sectionPath     = "pod to pod on two hosts, one TCP connection"
	sectionGuardADD = "guard and macvlan, one at a time"
	sectionGuard    = "guard and macvlan, pod to a macvlan on another host"
	// these run in a guest
	sectionIpvlan     = "ipvlan l2, one at a time, in a guest"
	sectionIpvlanPath = sectionPath + ", in a guest"
)

// Report is the result of one run.
type Report struct {
	Machine Machine   `json:"machine"`
	Guest   string    `json:"guest,omitempty"` // kernel version of the guest, if one ran
	Workers int       `json:"workers"`         // number of concurrent workers
	Series  []*Series `json:"series"`
	Figures []Figure  `json:"figures,omitempty"`
	Paths   []Path    `json:"paths,omitempty"`
	Budgets []Budget  `json:"budgets"`
}

// Machine describes where the measurements ran.
type Machine struct {
	CPU    string `json:"cpu"`
	CPUs   int    `json:"cpus"`
	Kernel string `json:"kernel"`
	Go     string `json:"go"` // version that built our binaries
}

// Series has the measurements of one verb of one variant.
type Series struct {
	Section   string  `json:"section"`
	Variant   string  `json:"variant"`
	Verb      string  `json:"verb"`
	N         int     `json:"n"`
	MedianMS  float64 `json:"medianMs"`
	P95MS     float64 `json:"p95Ms"`
	PerSecond float64 `json:"perSecond,omitempty"` // with concurrent workers: calls per second, median of the rounds

	times []time.Duration // duration of each call
	whole []time.Duration // duration of each round, from its first call to its last
}

// Figure is a single measured number.
type Figure struct {
	Section string  `json:"section"`
	What    string  `json:"what"` // includes the unit
	Value   float64 `json:"value"`
}

func newReport(workers int) (*Report, error) {
	r := &Report{Machine: Machine{CPU: "unknown", CPUs: runtime.NumCPU()}, Workers: workers}
	var name unix.Utsname
	if err := unix.Uname(&name); err != nil {
		return nil, err
	}
	r.Machine.Kernel = unix.ByteSliceToString(name.Release[:])
	if text, err := os.ReadFile("/proc/cpuinfo"); err == nil {
		for line := range strings.Lines(string(text)) {
			if key, value, _ := strings.Cut(line, ":"); strings.TrimSpace(key) == "model name" {
				r.Machine.CPU = strings.TrimSpace(value)
				break
			}
		}
	}
	return r, nil
}

// readGoVersion records with which Go our binaries were built.
func (r *Report) readGoVersion(bin string) error {
	build, err := buildinfo.ReadFile(filepath.Join(bin, "macvlan"))
	if err == nil {
		r.Machine.Go = build.GoVersion
	}
	return err
}

func (r *Report) find(section, variant, verb string) *Series {
	i := slices.IndexFunc(r.Series, func(s *Series) bool {
		return s.Section == section && s.Variant == variant && s.Verb == verb
	})
	if i < 0 {
		return nil
	}
	return r.Series[i]
}

// declare creates the series of a section, in the order of the report. The first variant
// is the reference for the others.
func (r *Report) declare(section string, variants ...string) {
	for _, verb := range []string{"ADD", "DEL"} {
		for _, variant := range variants {
			r.Series = append(r.Series, &Series{Section: section, Variant: variant, Verb: verb})
		}
	}
}

// record adds calls to a declared series.
func (r *Report) record(section, variant, verb string, took ...time.Duration) {
	s := r.find(section, variant, verb)
	s.times = append(s.times, took...)
}

// recordWhole adds the duration of a whole round of calls.
func (r *Report) recordWhole(section, variant, verb string, took time.Duration) {
	s := r.find(section, variant, verb)
	s.whole = append(s.whole, took)
}

// finish computes the statistics and checks the budgets.
func (r *Report) finish() {
	for _, s := range r.Series {
		s.N = len(s.times)
		s.MedianMS = milliseconds(quantile(s.times, 0.5))
		s.P95MS = milliseconds(quantile(s.times, 0.95))
		if len(s.whole) > 0 {
			calls := float64(s.N) / float64(len(s.whole))
			s.PerSecond = calls / quantile(s.whole, 0.5).Seconds()
		}
	}
	r.Budgets = r.judge()
}

// quantile returns the value at or below which the share q of the values lies (nearest
// rank). It sorts the values.
func quantile(values []time.Duration, q float64) time.Duration {
	slices.Sort(values)
	rank := int(math.Ceil(q * float64(len(values))))
	return values[max(rank, 1)-1]
}

func milliseconds(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }

// print writes the report as tables.
func (r *Report) print(out io.Writer) error {
	buffered := bufio.NewWriter(out)
	fmt.Fprintf(buffered, "%d x %s, Linux %s, %s; several at once: %d\n",
		r.Machine.CPUs, r.Machine.CPU, r.Machine.Kernel, r.Machine.Go, r.Workers)
	if r.Guest != "" {
		fmt.Fprintf(buffered, "in a guest: Linux %s\n", r.Guest)
	}
	table := tabwriter.NewWriter(buffered, 0, 0, 2, ' ', tabwriter.AlignRight)
	var section string
	for _, s := range r.Series {
		if s.Section != section {
			section = s.Section
			table.Flush()
			fmt.Fprintf(buffered, "\n%s (ratios to %q)\n", section, r.base(s).Variant)
			fmt.Fprint(table, "verb\tn\tmedian ms\tp95 ms\tratio\tper second\t  variant\n")
		}
		rate := ""
		if s.PerSecond > 0 {
			rate = fmt.Sprintf("%.0f", s.PerSecond)
		}
		fmt.Fprintf(table, "%s\t%d\t%.1f\t%.1f\t%.2f\t%s\t  %s\n",
			s.Verb, s.N, s.MedianMS, s.P95MS, s.MedianMS/r.base(s).MedianMS, rate, s.Variant)
	}
	table.Flush()
	for i, f := range r.Figures {
		if i == 0 || r.Figures[i-1].Section != f.Section {
			table.Flush()
			fmt.Fprintf(buffered, "\n%s\n", f.Section)
		}
		fmt.Fprintf(table, "%.2f\t  %s\n", f.Value, f.What)
	}
	table.Flush()
	for i, p := range r.Paths {
		if i == 0 || r.Paths[i-1].Section != p.Section {
			table.Flush()
			fmt.Fprintf(buffered, "\n%s: ratios of %d pairs, with 95 %% intervals\n", p.Section, p.Throughput.Pairs)
			fmt.Fprint(table, "Gbit/s\tround trip µs\tCPU s/GB\tthroughput\tround trips a second\tconnections a second\t  way : what its ratios are to\n")
		}
		way := p.Variant
		if p.Beside != "" {
			way += " : " + p.Beside
		}
		fmt.Fprintf(table, "%.1f\t%.1f\t%.2f\t%s\t%s\t%s\t  %s\n", p.Gigabits, p.RoundTrip, 8/p.Gigabits, p.Throughput, p.RoundTrips, p.Connections, way)
	}
	table.Flush()
	fmt.Fprint(buffered, "\nbudgets\n")
	fmt.Fprint(table, "measured\tbudget\t\t  what\n")
	for _, b := range r.Budgets {
		verdict := "pass"
		if !b.Pass {
			verdict = "FAIL"
		}
		sign := "<="
		if b.AtLeast {
			sign = ">="
		}
		fmt.Fprintf(table, "%.2f\t%s %.2f\t%s\t  %s\n", b.Measured, sign, b.Limit, verdict, b.What)
	}
	table.Flush()
	return buffered.Flush()
}

// draw writes the sections one and levels as a chart.
func (r *Report) draw(file string) error {
	kernel, _, _ := strings.Cut(r.Machine.Kernel, "-")
	c := Chart{Machine: fmt.Sprintf("%d x %s, Linux %s", r.Machine.CPUs, r.Machine.CPU, kernel)}
	for _, bar := range []struct{ variant, name string }{
		{oursIPAM, "underlay: macvlan with its IPAM"},
		{refHostLocal, "reference: macvlan with host-local"},
		{baseline, "a program that makes only the netlink calls"},
	} {
		s := r.find(sectionOne, bar.variant, "ADD")
		c.Bars = append(c.Bars, Bar{Name: bar.name, Median: s.MedianMS, P95: s.P95MS, Ours: bar.variant == oursIPAM})
	}
	for _, plugin := range []string{ipamHostLocal, ipamOurs} {
		line := Line{Name: plugin, Ours: plugin == ipamOurs}
		for _, n := range allocated {
			s := r.find(sectionLevels, levelName(plugin, n), "ADD")
			line.Points = append(line.Points, Point{Allocated: n, Median: s.MedianMS})
		}
		c.Lines = append(c.Lines, line)
	}
	var picture bytes.Buffer
	if err := drawChart(&picture, c); err != nil {
		return err
	}
	return os.WriteFile(file, picture.Bytes(), 0o644)
}

// base returns the first variant of a section, which the others are compared with.
func (r *Report) base(of *Series) *Series {
	i := slices.IndexFunc(r.Series, func(s *Series) bool { return s.Section == of.Section && s.Verb == of.Verb })
	return r.Series[i]
}
