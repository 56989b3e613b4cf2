package agent_test

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// guide returns the commands of the operations guide by heading, with one list for each
// code block.
func guide(t *testing.T) map[string][][]string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("..", "..", "conf", "docs", "operations", "maintenance.md"))
	if err != nil {
		t.Fatal(err)
	}
	blocks := map[string][][]string{}
	for _, section := range strings.Split(string(text), "\n## ")[1:] {
		heading, rest, _ := strings.Cut(section, "\n")
		for _, b := range regexp.MustCompile("(?s)\n\n```sh\n(.*?)\n```").FindAllStringSubmatch(rest, -1) { // others are marked as not run
			blocks[heading] = append(blocks[heading], strings.Split(b[1], "\n"))
		}
	}
	return blocks
}

// operator runs the commands of the guide at a host.
type operator struct {
	*e2etest.Node
	t   *testing.T
	dir string // replaces directories of a real host
}

func newOperator(t *testing.T, m *e2etest.Node) *operator {
	t.Helper()
	o := &operator{Node: m, t: t, dir: t.TempDir()}
	for _, dir := range []string{"bin", "prometheus", "etc"} {
		if err := os.Mkdir(filepath.Join(o.dir, dir), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	script := fmt.Sprintf("#!/bin/sh\nexec %s/underlayctl --config %s \"$@\"\n", e2etest.Ours, m.ConfFile)
	if err := os.WriteFile(filepath.Join(o.dir, "bin", "underlayctl"), []byte(script), 0o700); err != nil {
		t.Fatal(err)
	}
	return o
}

// typeCommands runs commands in the host's namespace and returns their output. It starts
// and stops the agent for systemctl commands, and continues with a new shell after each.
func (o *operator) typeCommands(lines []string) (output string) {
	o.t.Helper()
	places := strings.NewReplacer("/run/underlay/", o.RunDir+"/", "/etc/underlay", o.dir+"/etc",
		"/var/lib/prometheus/node-exporter/", o.dir+"/prometheus/", " n3 ", " h3 ")
	script := ""
	run := func() {
		output += e2etest.Exec(o.t, o.Namespace, "env", "PATH="+o.dir+"/bin:"+os.Getenv("PATH"), "sh", "-ec", places.Replace(script))
		script = ""
	}
	defer run()
	for _, line := range lines {
		if strings.HasPrefix(line, "systemctl ") {
			run()
		}
		switch line {
		case "systemctl restart underlayd":
			o.StopAgent(syscall.SIGTERM)
			o.StartAgent(e2etest.Ours)
			o.WaitReady()
		default:
			script += line + "\n"
		}
	}
	return output
}

// TestOperations: the commands of the guide have the effect that the guide describes.
func TestOperations(t *testing.T) {
	t.Parallel()
	c := e2etest.NewHostgwCluster(t, 3)
	c.Apply(e2etest.ClusterPool)
	h1, h2, h3 := c.Nodes[0], c.Nodes[1], c.Nodes[2]
	commands := guide(t)
	block := func(heading string, n int) (lines []string) {
		t.Helper()
		if len(commands[heading]) <= n {
			t.Fatalf("the guide has %d blocks under %q", len(commands[heading]), heading)
		}
		lines = commands[heading][n]
		commands[heading][n] = nil
		return lines
	}
	e2etest.Attach(t, h2.Host, "kept", h2.FromPool("tenants", nil))
	h3.Pod("a", nil)
	h1.Pod("a", nil)
	o := newOperator(t, h2)

	if output := o.typeCommands(block("Upgrade", 0)); !strings.Contains(output, "Version:") || !strings.Contains(output, "2 allocated") {
		t.Errorf("upgrade: %s", output)
	}

	h1.WaitRoutesTo("192.0.2.2", "2001:db8::2", "192.0.2.3", "2001:db8::3")
	h3.StopAgent(syscall.SIGKILL)
	e2etest.Eventually(t, "the session of h3 has expired", func() bool {
		return regexp.MustCompile(`(?m) h3 +no `).MatchString(h1.Ctl("node", "list"))
	})
	if output := newOperator(t, h1).typeCommands(block("Replace a node", 0)); !strings.Contains(output, "deleted node h3") {
		t.Errorf("replace a node: %s", output)
	}
	h1.WaitRoutesTo("192.0.2.2", "2001:db8::2")
	if err := os.RemoveAll(h3.DataDir); err != nil { // the replacement is a new machine
		t.Fatal(err)
	}
	e2etest.MakeLedger(t, h3.Host)
	h3.StartAgent(e2etest.Ours)
	h3.WaitReady()

	o.typeCommands(block("Metrics", 1)) // must run before a restart resets the counters
	metrics, err := os.ReadFile(filepath.Join(o.dir, "prometheus", "underlay.prom"))
	if err != nil {
		t.Fatal(err)
	}
	if strings.Contains(string(metrics), "process_") || strings.Contains(string(metrics), "go_") {
		t.Errorf("the file has metrics that the exporter has, too:\n%s", metrics)
	}
	e2etest.WantAlerts(t, string(metrics), false)
	wantDashboard(t, string(metrics))
	o.typeCommands(block("Certificates", 0))
	o.scraped(block("Metrics", 0))
	delete(commands, "Backups") // tested by TestRestore in e2e/documents
	for heading, blocks := range commands {
		if slices.ContainsFunc(blocks, func(b []string) bool { return b != nil }) {
			t.Errorf("no test runs the commands under %q: %q", heading, blocks)
		}
	}
}

// scraped reads the agent's metrics over the network, by the guide's commands and by the
// Prometheus sample, with the guide's certificates and configuration.
func (o *operator) scraped(commands []string) {
	o.t.Helper()
	text, err := os.ReadFile(filepath.Join("..", "..", "conf", "docs", "operations", "maintenance.md"))
	if err != nil {
		o.t.Fatal(err)
	}
	var conf struct {
		API struct {
			Listen string            `json:"listen"`
			TLS    map[string]string `json:"tls"`
		} `json:"api"`
	}
	if block := e2etest.JSONBlock.FindSubmatch(text); block == nil || json.Unmarshal(block[1], &conf) != nil {
		o.t.Fatalf("the guide has no configuration: %q", block)
	}
	for key, file := range conf.API.TLS { // the files are next to the configuration
		conf.API.TLS[key] = filepath.Join(o.dir, "etc", file)
	}
	o.Configure(e2etest.Keys{"api": conf.API})
	const metric = "\nunderlay_ledger_usable 1\n"
	if output := o.typeCommands(commands); !strings.Contains(output, metric) {
		o.t.Errorf("metrics over the network: %s", output)
	}

	if text, err = os.ReadFile(filepath.Join("..", "..", "conf", "examples", "prometheus", "scrape.yaml")); err != nil {
		o.t.Fatal(err)
	}
	var file struct {
		Jobs []struct {
			Name   string `json:"job_name"`
			Scheme string `json:"scheme"`
			TLS    struct {
				CA   string `json:"ca_file"`
				Cert string `json:"cert_file"`
				Key  string `json:"key_file"`
			} `json:"tls_config"`
			Static []struct {
				Targets []string `json:"targets"`
			} `json:"static_configs"`
		} `json:"scrape_configs"`
	}
	if err := yaml.UnmarshalStrict(text, &file); err != nil || len(file.Jobs) != 1 || len(file.Jobs[0].Static) != 1 ||
		!slices.Contains(file.Jobs[0].Static[0].Targets, conf.API.Listen) {
		o.t.Fatalf("scrape.yaml: %+v, %v", file, err)
	}
	job := file.Jobs[0]
	output := o.typeCommands([]string{"cd /etc/underlay", fmt.Sprintf("curl -sS --cacert %s --cert %s --key %s %s://%s/metrics",
		job.TLS.CA, job.TLS.Cert, job.TLS.Key, job.Scheme, conf.API.Listen)})
	if !strings.Contains(output, metric) {
		o.t.Errorf("metrics by the sample for Prometheus: %s", output)
	}
	output = o.typeCommands([]string{"cd /etc/underlay", "curl -sS --cacert ca.pem https://" + conf.API.Listen + "/metrics 2>&1 || echo refused"})
	if !strings.Contains(output, "alert certificate required") || !strings.HasSuffix(output, "refused\n") {
		o.t.Errorf("metrics without a certificate: %s", output)
	}
}

// wantDashboard checks that the metrics of the dashboard exist.
func wantDashboard(t *testing.T, metrics string) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("..", "..", "conf", "examples", "prometheus", "dashboard.json"))
	if err != nil {
		t.Fatal(err)
	}
	names := regexp.MustCompile(`underlay_[a-z_]+`).FindAllString(string(text), -1)
	for _, name := range names {
		if !strings.Contains(metrics, "\n# TYPE "+name+" ") {
			t.Errorf("dashboard: there is no %s in the metrics", name)
		}
	}
	if len(names) < 5 {
		t.Errorf("the dashboard has only the metrics %q", names)
	}
}
