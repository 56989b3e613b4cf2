package kubernetes_test

import (
	"fmt"
	"io"
	"math"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"golang.org/x/sys/unix"
)

// figures are the rows of the table that ends a run.
var figures []string

func printFigures(w io.Writer) {
	table := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "\nPART\tFIGURE\tVALUE\tLIMIT")
	for _, row := range figures {
		fmt.Fprintln(table, row)
	}
	table.Flush()
}

type number interface{ ~int | ~int64 | ~float64 }

func format[N number](n N) string {
	return strconv.FormatFloat(math.Round(float64(n)*100)/100, 'f', -1, 64)
}

func addRow(t *testing.T, figure, value, limit string) {
	part := strings.TrimPrefix(strings.TrimPrefix(t.Name(), "TestScale"), "/")
	figures = append(figures, strings.Join([]string{part, figure, value, limit}, "\t"))
}

// report adds a figure without a limit to the table.
func report[N number](t *testing.T, figure string, value N) { addRow(t, figure, format(value), "") }

// atMost adds a figure to the table, and fails the test if it is above the limit.
func atMost[N number](t *testing.T, figure string, value, limit N) {
	t.Helper()
	check(t, figure, format(value), "<= "+format(limit), value <= limit)
}

// atLeast is for controls, which show that a measurement can see what another one must not find.
func atLeast[N number](t *testing.T, figure string, value, limit N) {
	t.Helper()
	check(t, figure, format(value), ">= "+format(limit), value >= limit)
}

func check(t *testing.T, figure, value, limit string, ok bool) {
	t.Helper()
	if !ok {
		t.Errorf("%s: %s, want %s", figure, value, limit)
		limit += "  FAILED"
	}
	addRow(t, figure, value, limit)
}

// cpu returns the CPU time of a process. Its clock counts nanoseconds, where /proc has ticks of 10 ms.
func cpu(t *testing.T, p *os.Process) time.Duration {
	t.Helper()
	var now unix.Timespec
	must(t, unix.ClockGettime(int32(^p.Pid<<3|2), &now)) // as clock_getcpuclockid(3) makes the ID
	return time.Duration(now.Nano())
}

// peakMemory returns the most resident memory that a process has had, in MiB.
func peakMemory(t *testing.T, p *os.Process) float64 {
	t.Helper()
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", p.Pid))
	must(t, err)
	found := regexp.MustCompile(`VmHWM:\s*(\d+) kB`).FindSubmatch(status)
	if found == nil {
		t.Fatalf("process %d has ended", p.Pid)
	}
	kib, err := strconv.ParseFloat(string(found[1]), 64)
	must(t, err)
	return kib / 1024
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
