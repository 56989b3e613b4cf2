package main

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestArguments(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	ca := testutil.NewCA(t, dir, "ca")
	ca.Issue(t, "n1")
	ca.Issue(t, "n2")
	write := func(name, text string) string {
		t.Helper()
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	api := func(key string) string {
		return `{"api":{"listen":"192.0.2.1:9141","tls":{"caFile":"ca.pem","certFile":"n1.pem","keyFile":"` + key + `"}}}`
	}
	for _, tt := range []struct {
		args   []string
		status int
		want   string
	}{
		{[]string{"version"}, 0, "underlayd "},
		{[]string{"-h"}, 0, "-config file"},
		{[]string{"--log-level", "loud"}, 2, "--log-level"},
		{[]string{"--nosuch"}, 2, "nosuch"},
		{[]string{"start"}, 2, `unknown command "start"`},
		{[]string{"check", "--config", write("good.json", api("n1.key"))}, 0, ""},
		{[]string{"check", "--config", write("key.json", api("n2.key"))}, 2, "key.json: api.tls.certFile: "},
		{[]string{"check", "--config", write("type.json", `{"node":7}`)}, 2, "type.json: node: has a number"},
		{[]string{"--config", "/nosuch/file"}, 2, "/nosuch/file"},
	} {
		var out bytes.Buffer
		if got := run(t.Context(), tt.args, &out, &out); got != tt.status || !strings.Contains(out.String(), tt.want) {
			t.Errorf("%q: status %d, want %d with %q:\n%s", tt.args, got, tt.status, tt.want, &out)
		}
	}
}
