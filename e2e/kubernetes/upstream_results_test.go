//go:build upstream

package kubernetes_test

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"text/tabwriter"
	"time"
)

// result is a line of results.tsv.
type result struct {
	// state is passed, failed, or another state of Ginkgo, such as skipped.
	state, spec                    string
	took                           time.Duration
	commit, versions, log, message string
}

// results is the folder of a network and a mode of kube-proxy. Several runs may add to it at once.
type results struct{ dir string }

func openResults(t *testing.T) results {
	t.Helper()
	r := results{filepath.Join(*programs, "results", *upstreamNetwork+"-"+*upstreamProxy)}
	if *killInterval != 0 {
		r.dir += "-kill"
	}
	if err := errors.Join(os.MkdirAll(r.dir, 0o755), r.append("")); err != nil {
		t.Fatal(err)
	}
	return r
}

func (r results) file() string { return filepath.Join(r.dir, "results.tsv") }

func (r results) append(text string) error {
	f, err := os.OpenFile(r.file(), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	_, err = f.WriteString(text)
	return errors.Join(err, f.Close())
}

func (r results) add(e result) error {
	fmt.Printf("%-7s %4.0f s  %s\n", e.state, e.took.Seconds(), e.spec)
	return r.append(fmt.Sprintf("%s\t%s\t%.0f\t%s\t%s\t%s\t%.300s\n", e.state, e.spec, e.took.Seconds(), e.commit, e.versions, e.log, e.message))
}

// of returns the results of a spec, the oldest first.
func (r results) of(t *testing.T, spec string) []result {
	t.Helper()
	text, err := os.ReadFile(r.file())
	if err != nil {
		t.Fatal(err)
	}
	var found []result
	for line := range strings.SplitSeq(string(text), "\n") {
		if f := strings.Split(line, "\t"); len(f) == 7 && f[1] == spec {
			found = append(found, result{state: f[0], spec: spec, commit: f[3], versions: f[4], log: f[5], message: f[6]})
		}
	}
	return found
}

// last returns the result that counts. Its state is empty if the spec has not run.
func (r results) last(t *testing.T, spec string) result {
	t.Helper()
	if all := r.of(t, spec); len(all) > 0 {
		return all[len(all)-1]
	}
	return result{}
}

func groupOf(spec string) string {
	switch {
	case strings.HasPrefix(spec, "CNP"):
		return "ClusterNetworkPolicy"
	case strings.Contains(spec, "[Conformance]"):
		return "Conformance"
	case strings.Contains(spec, "] Netpol "):
		return "NetworkPolicy"
	}
	return "other"
}

// printTable prints what all runs have found. A spec that passed after it had failed is named.
func (r results) printTable(t *testing.T, specs []string) {
	t.Helper()
	counts, builds, causes := map[[2]string]int{}, map[string]int{}, map[string]int{}
	fmt.Printf("\n== %s with kube-proxy in %s mode: %s ==\n", *upstreamNetwork, *upstreamProxy, r.file())
	for _, spec := range specs {
		last, column := r.last(t, spec), "failed"
		switch known := causeOf(knownFailures, spec); {
		case causeOf(notRun, spec) != "":
			column = "cannot run"
			causes[causeOf(notRun, spec)]++
		case last.state == "":
			column = "not run yet"
		case last.state == "passed":
			column = "passed"
			for _, e := range r.of(t, spec) {
				if e.state != "passed" {
					fmt.Printf("passed, but %s before at %s: %s\n\t%s\n", e.state, e.commit, spec, e.log)
				}
			}
		case last.state == "failed" && known != "":
			column = "known failure"
			fmt.Printf("known failure: %s\n\t%s\n", spec, known)
		default:
			fmt.Printf("%s: %s\n\t%s\n\t%s\n", last.state, spec, last.message, last.log)
		}
		counts[[2]string{groupOf(spec), column}]++
		if last.state != "" {
			builds["underlay "+last.commit+", "+last.versions]++
		}
	}
	columns := []string{"passed", "failed", "known failure", "not run yet", "cannot run"}
	table := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintf(table, "\nspecs\t%s\n", strings.Join(columns, "\t"))
	for _, group := range []string{"Conformance", "NetworkPolicy", "other", "ClusterNetworkPolicy"} {
		fmt.Fprint(table, group)
		for _, column := range columns {
			fmt.Fprint(table, "\t", counts[[2]string{group, column}])
		}
		fmt.Fprintln(table)
	}
	fmt.Fprintln(table)
	table.Flush()
	for _, cause := range slices.Sorted(maps.Keys(causes)) {
		fmt.Printf("%3d cannot run: %s\n", causes[cause], cause)
	}
	for _, build := range slices.Sorted(maps.Keys(builds)) {
		fmt.Printf("%3d ran with %s\n", builds[build], build)
	}
}
