package repo

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

func TestPackageComments(t *testing.T) {
	for _, p := range allPackages(t) {
		sources := p.GoFiles
		if len(sources) == 0 { // a package with only tests
			sources = slices.Concat(p.TestGoFiles, p.XTestGoFiles)
		}
		var opening string
		commented := false
		for _, name := range sources {
			file, err := parser.ParseFile(token.NewFileSet(), filepath.Join(p.Dir, name), nil, parser.PackageClauseOnly|parser.ParseComments)
			if err != nil {
				t.Fatal(err)
			}
			opening = "Package " + file.Name.Name + " "
			if p.Name == "main" {
				opening = "Command " + path.Base(p.ImportPath) + " "
			}
			commented = commented || strings.HasPrefix(file.Doc.Text(), opening)
		}
		if !commented {
			t.Errorf("%s has no package comment that starts with %q", p.folder(), opening)
		}
	}
}

// Functions are short enough to fit on a screen.
func TestFunctionLength(t *testing.T) {
	const lines = 100
	judged := 0
	files(t, func(name string, text []byte) {
		if path.Ext(name) != ".go" || strings.HasSuffix(name, "_test.go") || under(name, "e2e") {
			return
		}
		set := token.NewFileSet()
		file, err := parser.ParseFile(set, name, text, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		for _, d := range file.Decls {
			f, ok := d.(*ast.FuncDecl)
			if !ok {
				continue
			}
			judged++
			if n := set.Position(f.End()).Line - set.Position(f.Pos()).Line + 1; n > lines {
				t.Errorf("%s: %s has %d lines, want at most %d", name, f.Name.Name, n, lines)
			}
		}
	})
	atLeast(t, "functions", judged, 500)
}

// Each plugin has a reference page with the same sections.
func TestPluginPages(t *testing.T) {
	want := []string{"Description", "Config", "Example", "Errors", "Kernel needs"}
	folders := make(map[string]bool)
	texts := make(map[string]string)
	files(t, func(name string, text []byte) {
		texts[name] = string(text)
		if parts := strings.Split(name, "/"); parts[0] == "plugins" && len(parts) >= 3 {
			folders[parts[1]] = true
		}
	})
	for plugin := range folders {
		page := "conf/docs/reference/" + plugin + ".md"
		var sections []string
		for _, heading := range regexp.MustCompile(`(?m)^## (.+)$`).FindAllStringSubmatch(texts[page], -1) {
			sections = append(sections, heading[1])
		}
		if !slices.Equal(sections, want) {
			t.Errorf("%s has the sections %q, want %q", page, sections, want)
		}
	}
	atLeast(t, "plugins", len(folders), 2)
}

// Remaining work belongs in an issue. A mark in the source names the issue, as in
// MARK(#12): reason.
func TestMarks(t *testing.T) {
	mark := regexp.MustCompile(`\b(TO` + `DO|FIX` + `ME|X` + `XX)\b(\(#\d+\): \w)?`)
	judged := 0
	files(t, func(name string, text []byte) {
		if ext := path.Ext(name); ext != ".go" && ext != ".md" && ext != ".sh" && path.Base(name) != "Makefile" {
			return
		}
		judged++
		for _, found := range mark.FindAllSubmatch(text, -1) {
			if len(found[2]) == 0 {
				t.Errorf("%s: %q names no issue and no reason", name, found[1])
			}
		}
	})
	atLeast(t, "files", judged, 40)
}

// A new reader finds the demo and the tests without scrolling.
func TestFirstScreen(t *testing.T) {
	const lines = 25
	var screen string
	files(t, func(name string, text []byte) {
		if name == "README.md" {
			screen = strings.Join(strings.Split(string(text), "\n")[:lines], "\n")
		}
	})
	for _, command := range []string{"make demo", "make test"} {
		if !strings.Contains(screen, "\n"+command) {
			t.Errorf("the first %d lines of README.md do not have the command %q", lines, command)
		}
	}
}

// The CI pipeline runs the command that the README documents.
func TestIntegrationRunsTheReadmesCommand(t *testing.T) {
	texts := make(map[string]string)
	files(t, func(name string, text []byte) { texts[name] = strings.TrimSpace(string(text)) })
	script := texts[".ci/run"]
	command := script[strings.LastIndex(script, "\n")+1:]
	if command == "" || !strings.Contains(texts["README.md"], command) {
		t.Errorf("README.md does not name %q, which .ci/run runs", command)
	}
}

// An alert fires if Prometheus cannot read the metrics of an agent, by the sample or by the PodMonitor of the Helm chart, whose job has
// the name of its namespace, too.
func TestAlertJobs(t *testing.T) {
	texts := make(map[string]string)
	files(t, func(name string, text []byte) { texts[name] = string(text) })
	find := func(name, expression string) string {
		m := regexp.MustCompile(expression).FindStringSubmatch(texts[name])
		if m == nil {
			t.Fatalf("%s has no %s", name, expression)
		}
		return m[1]
	}
	jobs := regexp.MustCompile("^(?:" + find("conf/kubernetes/chart/files/alerts.yaml", `up\{job=~"(.+?)"\} == 0`) + ")$")
	for _, job := range []string{
		find("conf/examples/prometheus/scrape.yaml", `job_name: (\S+)`),
		"kube-system/" + find("conf/kubernetes/chart/templates/monitoring.yaml", `range ternary \(list "(\S+)".*\n.*\nkind: PodMonitor`), // that of the agents
	} {
		if !jobs.MatchString(job) {
			t.Errorf("no alert fires for the job %s", job)
		}
	}
}

// A full flow table drops connections that the policies allow. TestOperations of e2e/agent checks that the agent has this metric.
func TestFlowTableAlert(t *testing.T) {
	const metric = `underlay_guard_dropped_packets_total{reason="flow table full"}`
	found := false
	files(t, func(name string, text []byte) {
		found = found || name == "conf/kubernetes/chart/files/alerts.yaml" && strings.Contains(string(text), metric)
	})
	if !found {
		t.Errorf("no alert uses %s", metric)
	}
}
