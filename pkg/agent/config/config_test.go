package config

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/etcd"
	"github.com/underlay-cni/underlay/ipam/datastore/kubernetes"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestLoad(t *testing.T) {
	t.Parallel()
	host, err := os.Hostname()
	if err != nil {
		t.Fatal(err)
	}
	with := func(change func(*Config)) Config {
		c := Config{Node: "n1", Hostname: host, RunDir: ipam.DefaultRunDir, DataDir: ipam.DefaultDataDir, Dir: "/conf", Interfaces: map[string]Interface{}}
		change(&c)
		if c.Datastore != nil && c.Datastore.Kubernetes == nil && c.Labels == nil {
			c.Labels = map[string]string{"kubernetes.io/hostname": strings.ToLower(host)}
		}
		return c
	}
	tests := []struct {
		text string
		want Config
	}{
		{`{}`, with(func(c *Config) { c.Node = datastore.NodeID(host) })},
		{`{"node":"n1","api":{"group":"underlay"}}`, with(func(c *Config) { c.APIGroup = "underlay" })},
		{`{"node":"n1","api":{"listen":"[2001:db8::1]:9141","tls":{"caFile":"ca","certFile":"/c","keyFile":"k"}}}`, with(func(c *Config) {
			c.APIListen, c.APITLS = netip.MustParseAddrPort("[2001:db8::1]:9141"), TLS{CAFile: "/conf/ca", CertFile: "/c", KeyFile: "/conf/k"}
		})},
		{`{"node":"n1","containerd":"/c.sock","acceptForwarded":true,"datastore":{"kubernetes":{}}}`, with(func(c *Config) {
			c.Containerd, c.AcceptForwarded, c.Datastore = "/c.sock", true, &Datastore{Kubernetes: &kubernetes.Config{Namespace: "underlay"}}
		})},
		{`{"node":"n1","metricsListen":"0.0.0.0:9142"}`, with(func(c *Config) { c.MetricsListen = netip.MustParseAddrPort("0.0.0.0:9142") })},
		{`{"node":"n1","containerd":""}`, with(func(*Config) {})},
		{`{"node":"n1","interfaces":{"lan":{"name":"eth1"},"wan":{"match":"eth[12]"},"up":{"reaches":"::ffff:192.0.2.1"}}}`, with(func(c *Config) {
			c.Interfaces = map[string]Interface{"lan": {Name: "eth1"}, "wan": {Match: regexp.MustCompile("^(?:eth[12])$")}, "up": {Reaches: netip.MustParseAddr("192.0.2.1")}}
		})},
		{`{"node":"n1","datastore":{"etcd":{"endpoints":["https://192.0.2.1:2379"],"caFile":"ca","certFile":"c","keyFile":"/k","username":"u","password":"p"}}}`, with(func(c *Config) {
			c.Datastore = &Datastore{Etcd: &etcd.Config{Endpoints: []string{"https://192.0.2.1:2379"},
				CAFile: "/conf/ca", CertFile: "/conf/c", KeyFile: "/k", Username: "u", Password: "p"}}
		})},
		{`{"node":"n1","datastore":{"embedded":{"dataDir":"/e","listen":"0.0.0.0:2379","advertise":"n1:2379","tls":{"caFile":"ca","certFile":"c","keyFile":"k"}}}}`, with(func(c *Config) {
			c.Datastore = &Datastore{Embedded: &etcd.ServerConfig{DataDir: "/e", Listen: "0.0.0.0:2379", Advertise: "n1:2379",
				CertFile: "/conf/c", KeyFile: "/conf/k", ClientCAFile: "/conf/ca"}}
		})},
		{`{"datastore":{"kubernetes":{"kubeconfig":"/k","namespace":"ns"}}}`, with(func(c *Config) {
			c.Node = datastore.NodeID(strings.ToLower(host))
			c.Datastore = &Datastore{Kubernetes: &kubernetes.Config{Kubeconfig: "/k", Namespace: "ns"}}
		})},
		{`{"datastore":{"kubernetes":{}}}`, with(func(c *Config) {
			c.Node = datastore.NodeID(strings.ToLower(host))
			c.Datastore = &Datastore{Kubernetes: &kubernetes.Config{Namespace: "underlay"}}
		})},
	}
	sameText := cmp.Comparer(func(a, b *regexp.Regexp) bool { return fmt.Sprint(a) == fmt.Sprint(b) })
	for _, tt := range tests {
		got, err := load([]byte(tt.text), "/conf")
		if diff := cmp.Diff(tt.want, got, sameText, cmpopts.EquateComparable(netip.Addr{}, netip.AddrPort{}, netip.Prefix{})); diff != "" || err != nil {
			t.Errorf("%s: error %v (-want +got):\n%s", tt.text, err, diff)
		}
	}
}

func TestLoadErrors(t *testing.T) {
	t.Parallel()
	tests := []struct{ text, want string }{
		{`{"Node":"n1"}`, `Node: unknown key (value "n1"); did you mean "node"?`},
		{"{\"api\":\n  {\"grp\":\"x\"}}", `api.grp: unknown key (value "x"); did you mean "group"?`},
		{"{\n  \"node\": \"n1\",\n}", "(line 3, column 1)"},
		{`{"metricsListen":":9142"}`, `metricsListen: ":9142" is not an IP address with a port`},
		{`{"node":7}`, "node: has a number where a string is needed"},
		{`[]`, "has a list where an object is needed"},
		{``, "unexpected end of JSON"},
		{`{"dataDir":"/d"}`, "dataDir: unknown key"},
		{`{"runDir":"/r"}`, "runDir: unknown key"},
		{`{"node":"a/b"}`, "node: "},
		{`{"acceptForwarded":true}`, "acceptForwarded: needs datastore"},
		{`{"labels":{"rack":"1"}}`, "labels: needs etcd"},
		{`{"labels":{"rack":"a b"},"datastore":{"etcd":{"endpoints":["http://192.0.2.1:2379"]}}}`, "labels.rack: a valid label must"},
		{`{"networks":["pods"]}`, "networks: unknown key"},
		{`{"containerd":"c.sock"}`, `containerd: "c.sock" is not an absolute path`},
		{`{"api":{"listen":"192.0.2.1:9141"}}`, `api.listen: needs "tls" beside it`},
		{`{"api":{"listen":"192.0.2.1:9141","tls":{"caFile":"ca","certFile":"c"}}}`, "api.tls: needs caFile, certFile and keyFile"},
		{`{"api":{"listen":"192.0.2.1:9141","tls":{"cert":"c"}}}`, "api.tls.cert: unknown key"},
		{`{"api":{"tls":{"caFile":"ca","certFile":"c","keyFile":"k"}}}`, `api.listen: "" is not an IP address with a port`},
		{`{"api":{"listen":"192.0.2.1"}}`, `api.listen: "192.0.2.1" is not an IP address with a port`},
		{`{"api":{"listen":"192.0.2.1:0"}}`, `api.listen: "192.0.2.1:0" is not`},
		{`{"api":{"listen":":9141"}}`, `api.listen: ":9141" is not`},
		{`{"interfaces":{"lan":{"name":"eth1","match":"eth.*"}}}`, "interfaces.lan: has to be one of"},
		{`{"interfaces":{"lan":{}}}`, "interfaces.lan: has to be one of"},
		{`{"interfaces":{"lan":{"nmae":"eth1"}}}`, `interfaces.lan.nmae: unknown key (value "eth1"); did you mean "name"?`},
		{`{"interfaces":{"":{"name":"eth1"}}}`, "interfaces.: "},
		{`{"interfaces":{"lan":{"match":"eth["}}}`, `interfaces.lan.match: "eth[" is not a regular expression`},
		{`{"interfaces":{"lan":{"reaches":"192.0.2"}}}`, `interfaces.lan.reaches: "192.0.2" is not an IP address`},
		{`{"interfaces":{"lan":{"reaches":"fe80::1%eth0"}}}`, `interfaces.lan.reaches: "fe80::1%eth0" is not an IP address`},
		{`{"datastore":{}}`, "datastore: has to be one of"},
		{`{"datastore":{"etcd":{},"embedded":{}}}`, "datastore: has to be one of"},
		{`{"datastore":{"consul":{}}}`, "datastore.consul: unknown key"},
		{`{"datastore":{"etcd":{}}}`, "datastore.etcd.endpoints: is missing"},
		{`{"datastore":{"etcd":{"endpoints":["http://192.0.2.1:2379","192.0.2.1:2379"]}}}`, `datastore.etcd.endpoints[1]: "192.0.2.1:2379" is not a URL`},
		{`{"datastore":{"etcd":{"endpoints":["https://192.0.2.1"]}}}`, `datastore.etcd.endpoints[0]: "https://192.0.2.1" is not a URL`},
		{`{"datastore":{"etcd":{"endpoints":["https://192.0.2.1:2379"],"certFile":"x"}}}`, "datastore.etcd.certFile: certFile and keyFile need each other"},
		{`{"datastore":{"etcd":{"endpoints":["https://192.0.2.1:2379"],"username":"x"}}}`, "datastore.etcd.username: username and password need each other"},
		{`{"datastore":{"embedded":{"listen":"192.0.2.1:2379"}}}`, `datastore.embedded.dataDir: "" is not an absolute path`},
		{`{"datastore":{"embedded":{"dataDir":"/e"}}}`, `datastore.embedded.listen: "" is not an address with a port`},
		{`{"datastore":{"embedded":{"dataDir":"/e","listen":"192.0.2.1:2379","advertise":"n1"}}}`, `datastore.embedded.advertise: "n1" is not`},
		{`{"datastore":{"embedded":{"dataDir":"/e","listen":"192.0.2.1:0"}}}`, `datastore.embedded.listen: "192.0.2.1:0" is not an address with a port`},
		{`{"datastore":{"embedded":{"dataDir":"/e","listen":"192.0.2.1:2379","join":["192.0.2.2:2379"]}}}`, "datastore.embedded.peers: is missing"},
		{`{"datastore":{"embedded":{"dataDir":"/e","listen":"192.0.2.1:2379","peers":"0.0.0.0:2380"}}}`, "datastore.embedded.peers: 0.0.0.0:2380 is not an address at which other members reach this host"},
		{`{"datastore":{"embedded":{"dataDir":"/e","listen":"192.0.2.1:2379","tls":{"caFile":"ca"}}}}`, "datastore.embedded.tls: needs caFile"},
		{`{"datastore":{"kubernetes":{"kubeconfig":"k"}}}`, `datastore.kubernetes.kubeconfig: "k" is not an absolute path`},
	}
	path := filepath.Join(t.TempDir(), "underlayd.json")
	for _, tt := range tests {
		if err := os.WriteFile(path, []byte(tt.text), 0o600); err != nil {
			t.Fatal(err)
		}
		_, err := Read(path)
		var field *ipam.FieldError
		if !errors.As(err, &field) || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%s:\n got %v\nwant %s", tt.text, err, tt.want)
		}
	}
	if _, err := Read(path + ".missing"); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("a missing file: %v", err)
	}
}

func TestExposed(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		`{"embedded":{"dataDir":"/e","listen":"0.0.0.0:2379"}}`:                                                      "every host that reaches 0.0.0.0:2379",
		`{"embedded":{"dataDir":"/e","listen":"127.0.0.1:2379","peers":"192.0.2.1:2380"}}`:                           "every host that reaches 192.0.2.1:2380",
		`{"embedded":{"dataDir":"/e","listen":"[::1]:2379"}}`:                                                        "",
		`{"embedded":{"dataDir":"/e","listen":"192.0.2.1:2379","tls":{"caFile":"ca","certFile":"c","keyFile":"k"}}}`: "",
		`{"etcd":{"endpoints":["http://192.0.2.1:2379"]}}`:                                                           "",
		`{"etcd":{"endpoints":["http://127.0.0.1:2379"],"username":"u","password":"p"}}`:                             "",
		`{"etcd":{"endpoints":["https://192.0.2.1:2379","http://192.0.2.2:2379"],"username":"u","password":"p"}}`:    "http://192.0.2.2:2379 without encryption",
		`{"etcd":{"endpoints":["https://192.0.2.1:2379"],"username":"u","password":"p"}}`:                            "",
	} {
		d, err := loadDatastore([]byte(text), "/")
		if err != nil {
			t.Fatal(err)
		}
		if got := d.Exposed(); (got == "") != (want == "") || !strings.Contains(got, want) {
			t.Errorf("%s: %q, want %q", text, got, want)
		}
	}
}

func TestCheckFiles(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	ca := testutil.NewCA(t, dir, "ca")
	ca.Issue(t, "n1")
	ca.Issue(t, "n2")
	const endpoints = `"endpoints":["https://192.0.2.1:2379"]`
	for text, want := range map[string]string{
		`{}`: "",
		`{"api":{"listen":"192.0.2.1:9141","tls":{"caFile":"ca.pem","certFile":"n1.pem","keyFile":"n1.key"}}}`:                           "",
		`{"api":{"listen":"192.0.2.1:9141","tls":{"caFile":"ca.pem","certFile":"n1.pem","keyFile":"n2.key"}}}`:                           "api.tls.certFile: ",
		`{"api":{"listen":"192.0.2.1:9141","tls":{"caFile":"ca.key","certFile":"n1.pem","keyFile":"n1.key"}}}`:                           "ca.key has no certificate",
		`{"node":"n1","datastore":{"etcd":{` + endpoints + `,"caFile":"ca.pem"}}}`:                                                       "",
		`{"node":"n1","datastore":{"etcd":{` + endpoints + `,"caFile":"nosuch.pem"}}}`:                                                   "datastore.etcd.caFile: open ",
		`{"node":"n1","datastore":{"embedded":{"dataDir":"/e","listen":"n1:1","tls":{"caFile":"ca.pem","certFile":"x","keyFile":"x"}}}}`: "datastore.embedded.tls.certFile: open ",
	} {
		c, err := load([]byte(text), dir)
		if err != nil {
			t.Fatal(err)
		}
		if err := c.CheckFiles(); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", text, err, want)
		}
	}
}

// TestServerRenewal: new connections use renewed certificates. While the files are
// invalid, the last valid ones are used.
func TestServerRenewal(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	ca := testutil.NewCA(t, dir, "ca")
	ca.Issue(t, "n1")
	conf, err := TLS{"ca.pem", "n1.pem", "n1.key"}.in(dir).Server("api.tls", slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	current := func() string {
		c, err := conf.GetConfigForClient(nil)
		if err != nil {
			t.Fatal(err)
		}
		return string(c.Certificates[0].Certificate[0])
	}
	first := current()
	ca.Issue(t, "n1")
	renewed := current()
	if renewed == first {
		t.Error("the old certificate is used after the renewal")
	}
	if err := os.WriteFile(filepath.Join(dir, "n1.key"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if current() != renewed {
		t.Error("the last valid certificate is not used while the key is invalid")
	}
}

func FuzzLoad(f *testing.F) {
	f.Add(`{"node":"n1","api":{"group":"underlay"}}`)
	f.Fuzz(func(t *testing.T, text string) {
		c, err := load([]byte(text), "/")
		if err == nil && (c.Node == "" || !filepath.IsAbs(c.DataDir) || !filepath.IsAbs(c.RunDir)) {
			t.Errorf("%q: %+v", text, c)
		}
	})
}
