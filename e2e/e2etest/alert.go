package e2etest

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"sigs.k8s.io/yaml"
)

// These expressions find the metrics of an alert rule. Comparisons of a metric with a
// number can be evaluated, too.
var (
	selector = regexp.MustCompile(`\b(underlay_[a-z_]+)(?:\{(\w+)(=~?)"([^"]*)"\})?`)
	simple   = regexp.MustCompile(`^(underlay_[a-z_]+(?:\{\w+="\w+"\})?) (==|<|>) ([0-9.e+]+)$`)
	command  = regexp.MustCompile("`underlayctl ([a-z ]+)`")
)

// WantAlerts checks the sample's alert rules: their metrics and labels exist, none fires
// on a healthy host, and the commands that they name exist. The metrics of BGP are only
// those of an agent that speaks it.
func WantAlerts(t *testing.T, metrics string, bgp bool) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("..", "..", "conf", "examples", "prometheus", "alerts.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	var file struct {
		Groups []struct {
			Name  string `json:"name"`
			Rules []struct {
				Alert       string            `json:"alert"`
				Expr        string            `json:"expr"`
				For         string            `json:"for"`
				Labels      map[string]string `json:"labels"`
				Annotations map[string]string `json:"annotations"`
			} `json:"rules"`
		} `json:"groups"`
	}
	if err := yaml.UnmarshalStrict(text, &file); err != nil || len(file.Groups) != 1 || len(file.Groups[0].Rules) < 10 {
		t.Fatalf("alerts: %+v, %v", file, err)
	}
	for _, r := range file.Groups[0].Rules {
		if strings.Contains(r.Expr, "underlay_bgp_") != bgp {
			continue
		}
		if r.Labels["severity"] == "" || r.Annotations["summary"] == "" || r.Annotations["action"] == "" {
			t.Errorf("%s lacks severity, summary or action", r.Alert)
		}
		for _, m := range selector.FindAllStringSubmatch(r.Expr, -1) {
			for _, value := range strings.Split(m[4], "|") {
				want := "\n" + m[1] + `[ {]`
				if m[2] != "" {
					want = "\n" + m[1] + `\{(.*,)?` + m[2] + `="` + value + `"`
				}
				if !regexp.MustCompile(want).MatchString(metrics) {
					t.Errorf("%s: there is no %s in the metrics", r.Alert, want[1:])
				}
			}
		}
		if m := simple.FindStringSubmatch(r.Expr); m != nil && fires(t, metrics, m[1], m[2], m[3]) {
			t.Errorf("%s fires on a healthy host", r.Alert)
		}
		for _, m := range command.FindAllStringSubmatch(r.Annotations["action"], -1) {
			out, err := exec.CommandContext(t.Context(), filepath.Join(Ours, "underlayctl"), append(strings.Fields(m[1]), "--help")...).CombinedOutput()
			if err != nil || !strings.Contains(string(out), "underlayctl "+m[1]) {
				t.Errorf("%s names %s: %v\n%s", r.Alert, m[0], err, out)
			}
		}
	}
}

// fires reports whether any sample of a metric with these labels satisfies the
// comparison. Without labels, all samples count.
func fires(t *testing.T, metrics, name, how, number string) bool {
	t.Helper()
	limit, err := strconv.ParseFloat(number, 64)
	if err != nil {
		t.Error(err)
	}
	values := regexp.MustCompile("(?m)^"+regexp.QuoteMeta(name)+`(?:\{.*\})? (\S+)$`).FindAllStringSubmatch(metrics, -1)
	if len(values) == 0 {
		t.Errorf("the metrics have no %s", name)
	}
	return slices.ContainsFunc(values, func(v []string) bool {
		got, err := strconv.ParseFloat(v[1], 64)
		return err != nil || how == "==" && got == limit || how == "<" && got < limit || how == ">" && got > limit
	})
}
