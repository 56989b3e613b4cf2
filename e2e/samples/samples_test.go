package samples_test

import (
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/tailscale/hujson"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/e2e/binaries"
	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// TestSamples loads every file below conf/, and runs those that work on any kernel.
// TestSamplesOfGuest runs the others.
func TestSamples(t *testing.T) { eachSample(t, wantGood) }

func TestSamplesOfGuest(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	eachSample(t, runOfGuest)
}

// wantGood loads a configuration, and runs it if it works on any kernel.
func wantGood(t *testing.T, conf string) {
	t.Helper()
	h := sampleHost(t, conf)
	if wantLoads(t, h, conf); !ofGuest(conf) {
		runConf(t, h, conf)
	}
}

// runOfGuest runs the configurations that wantGood only loads.
func runOfGuest(t *testing.T, conf string) {
	t.Helper()
	if ofGuest(conf) {
		runConf(t, sampleHost(t, conf), conf)
	}
}

// eachSample calls do for each network configuration below conf/.
func eachSample(t *testing.T, do func(*testing.T, string)) {
	t.Parallel()
	root, err := binaries.Root()
	if err != nil {
		t.Fatal(err)
	}
	var samples int
	err = filepath.WalkDir(filepath.Join(root, "conf"), func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() {
			if d.Name() == "kubernetes" || d.Name() == "packaging" { // see e2e/kubernetes, e2e/repo and TestUnit
				return filepath.SkipDir
			}
			return nil
		}
		folder := filepath.Base(filepath.Dir(path))
		switch {
		case d.Name() == "underlayd.jsonc": // see TestReference
			return nil
		case filepath.Ext(path) == ".md", slices.Contains([]string{"prometheus", "bgp"}, folder): // see e2e/documents, TestOperations, TestBGPDaemons
			return nil
		case hasObjects(t, path), folder == "policies": // see TestSampleObjects and TestPolicyFiles
			return nil
		}
		samples++
		name, _ := filepath.Rel(root, path)
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			conf := e2etest.ReadSample(t, path)
			if filepath.Ext(path) == ".conflist" && !strings.Contains(conf, `"disableGC": true`) {
				t.Error("disableGC is not true: a restart of CRI-O would detach the containers of other runtimes")
			}
			do(t, conf)
		})
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if samples < 24 {
		t.Errorf("%d samples found, want at least 24", samples)
	}
}

// ofGuest reports whether a configuration needs links that not every kernel supports.
func ofGuest(conf string) bool {
	return regexp.MustCompile(`"type": *"ipvlan"|"vlan": *[1-9]|"master": *"[^"]*\.[0-9]+"`).MatchString(conf)
}

// TestTenants: the two tenants of the samples share one parent, each on its own VLAN. The
// last container of a tenant removes the VLAN sub-interface.
func TestTenants(t *testing.T) {
	t.Parallel()
	testutil.Require(t, "ipvlan", "vlan")
	root, err := binaries.Root()
	if err != nil {
		t.Fatal(err)
	}
	h := e2etest.OneHost(t)
	calls := h.CNI(e2etest.Ours)
	del := func(string) {}
	for _, tenant := range []struct{ name, kind, carrier, addr string }{
		{"red", "macvlan", e2etest.OwnVLAN100, "192.0.2.100/24"},
		{"blue", "ipvlan", e2etest.OwnVLAN + "200", "198.51.100.100/24"},
	} {
		conf := e2etest.ReadSample(t, filepath.Join(root, "conf", "examples", "tenants", tenant.name+".conflist"))
		box, rt := e2etest.NewContainer(t, h, tenant.name)
		if _, err := calls.Add(t.Context(), conf, rt); err != nil {
			t.Fatal(err)
		}
		eth0 := e2etest.MustLink(t, box, "eth0")
		if eth0.Kind != tenant.kind || len(eth0.Addrs) == 0 || eth0.Addrs[0].String() != tenant.addr {
			t.Errorf("%s has %+v", tenant.name, eth0)
		}
		e2etest.MustLink(t, h.Namespace, tenant.carrier)
		others := del
		del = func(when string) {
			if err := calls.Del(t.Context(), conf, rt); err != nil {
				t.Error(err)
			}
			if _, there, err := h.Link(tenant.carrier); there || err != nil {
				t.Errorf("%s: %s is left: %v, %v", when, tenant.carrier, there, err)
			}
			others(when)
		}
	}
	del("after both")
}

// TestWrittenConfs: configurations that `underlayctl generate` writes load and run like
// the samples.
func TestWrittenConfs(t *testing.T) { eachWritten(t, wantGood) }

func TestWrittenConfsOfGuest(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	eachWritten(t, runOfGuest)
}

func eachWritten(t *testing.T, do func(*testing.T, string)) {
	t.Parallel()
	for _, options := range []string{
		"nerdctl lan --host-access",
		"containerd lan --mode private --ip6-subnet 2001:db8::/64",
		"containerd lan --vlan 100",
		"nerdctl lan --type ipvlan --host-access",
		"containerd lan --type ipvlan --flag private --vlan 100 --ip6-subnet 2001:db8::/64",
		"containerd lan --type ipvlan --mode l3s --flag vepa",
		"nerdctl lan --type ipvlan --mode l3 --host-access --ip6-subnet 2001:db8::/64",
	} {
		t.Run(options, func(t *testing.T) {
			t.Parallel()
			args := append([]string{"generate"}, strings.Fields(options)...)
			args = append(args, "--master", lab.Parent, "--subnet", "192.0.2.0/24", "--range-start", "192.0.2.100")
			conf, err := exec.CommandContext(t.Context(), filepath.Join(e2etest.Ours, "underlayctl"), args...).Output()
			if err != nil {
				t.Fatal(err)
			}
			do(t, string(conf))
		})
	}
}

// TestReadmeExamples runs the JSON examples of the plugins' reference pages like TestSamples.
func TestReadmeExamples(t *testing.T) { eachExample(t, wantGood) }

func TestReadmeExamplesOfGuest(t *testing.T) {
	testutil.Require(t, "ipvlan", "vlan")
	eachExample(t, runOfGuest)
}

func eachExample(t *testing.T, do func(*testing.T, string)) {
	t.Parallel()
	root, err := binaries.Root()
	if err != nil {
		t.Fatal(err)
	}
	plugins, err := os.ReadDir(filepath.Join(root, "plugins"))
	if err != nil {
		t.Fatal(err)
	}
	for _, plugin := range plugins {
		if plugin.Name() == "networks" { // runs on Kubernetes alone; see e2e/kubernetes
			continue
		}
		name := "conf/docs/reference/" + plugin.Name() + ".md"
		path := filepath.Join(root, name)
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			data, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			blocks := e2etest.JSONBlock.FindAllStringSubmatch(string(data), -1)
			if len(blocks) == 0 {
				t.Fatal("no example")
			}
			for i, b := range blocks {
				t.Run(fmt.Sprint(i), func(t *testing.T) { do(t, b[1]) })
			}
		})
	}
}

// sampleHost returns a host with the interfaces of the samples. If the configuration
// needs a cluster, the host has an agent, and the pools and networks of the samples.
// For DHCP, it has an agent, and a neighbour is the server.
func sampleHost(t *testing.T, conf string) *lab.Host {
	t.Helper()
	if regexp.MustCompile(`"dhcp": *\{`).MatchString(conf) {
		c := e2etest.NewCluster(t, 1, func(m *e2etest.Node) { m.Configure(e2etest.Keys{"datastore": nil}) })
		server, err := c.Nodes[0].Lab.AddHost(t.Context(), "h2", netip.MustParsePrefix("192.0.2.2/24"))
		if err != nil {
			t.Fatal(err)
		}
		e2etest.StartDnsmasq(t, server.Namespace, "dhcp-range=192.0.2.100,192.0.2.199", "no-ping")
		return c.Nodes[0].Host
	}
	if !regexp.MustCompile(`"(pool|tenant|network)": *"`).MatchString(conf) {
		return e2etest.OneHost(t)
	}
	c := e2etest.NewCluster(t, 1)
	root, err := binaries.Root()
	if err != nil {
		t.Fatal(err)
	}
	var manifests []string
	for _, name := range []string{"cluster/pool.yaml", "vxlan/pods.yaml", "vxlan/red.yaml"} {
		text, err := os.ReadFile(filepath.Join(root, "conf", "examples", name))
		if err != nil {
			t.Fatal(err)
		}
		manifests = append(manifests, string(text))
	}
	c.Apply(manifests...)
	h := c.Nodes[0].Host
	e2etest.Eventually(t, "the cluster has chosen a VNI", func() bool {
		networks, err := client.New(h.RunDir, h.DataDir).Networks(t.Context())
		return err == nil && networks["red"].VNI != 0
	})
	return h
}

// wantLoads checks that STATUS accepts a configuration on a sampleHost. STATUS exists since
// CNI 1.1.0.
func wantLoads(t *testing.T, host *lab.Host, conf string) {
	t.Helper()
	conf = e2etest.WithKeys(t, conf, e2etest.Keys{"cniVersion": "1.1.0"})
	if err := host.CNI(e2etest.Ours, e2etest.Reference).Status(t.Context(), conf); err != nil {
		t.Errorf("STATUS: %v", err)
	}
}

// runConf attaches a container with a configuration and detaches it, on a sampleHost.
func runConf(t *testing.T, host *lab.Host, conf string) {
	t.Helper()
	c, err := host.AddContainer(t.Context(), "c")
	if err != nil {
		t.Fatal(err)
	}
	cni := host.CNI(e2etest.Ours, e2etest.Reference)
	cni.Stderr = t.Output() // sbr logs every step
	res, err := cni.Add(t.Context(), conf, c.Runtime())
	if err != nil {
		t.Fatalf("ADD: %v", err)
	}
	if len(res.IPs) == 0 {
		t.Error("ADD returned no address")
	}
	if err := cni.Check(t.Context(), conf, c.Runtime()); err != nil {
		t.Errorf("CHECK: %v", err)
	}
	if err := cni.Del(t.Context(), conf, c.Runtime()); err != nil {
		t.Errorf("DEL: %v", err)
	}
}

// hasObjects reports whether a file is a manifest with pools or networks.
func hasObjects(t *testing.T, path string) bool {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return strings.Contains(string(text), "apiVersion: underlay-cni.github.io/")
}

// TestSampleObjects: underlayctl accepts each sample with pools and networks.
func TestSampleObjects(t *testing.T) {
	t.Parallel()
	files, err := filepath.Glob(filepath.Join("..", "..", "conf", "examples", "*", "*.yaml"))
	files = slices.DeleteFunc(files, func(path string) bool { return !hasObjects(t, path) })
	if err != nil || len(files) < 6 {
		t.Fatalf("%v, %v", files, err)
	}
	h := e2etest.NewCluster(t, 1).Nodes[0]
	for _, path := range files {
		if out, err := h.TryCtl("apply", "--dry-run", "-f", path); err != nil || !strings.Contains(out, "created") {
			t.Errorf("%s: %s, %v", path, out, err)
		}
	}
}

// TestReference: the reference file of the agent's configuration is valid, and contains every key that the code reads,
// at least in a comment.
func TestReference(t *testing.T) {
	text, err := os.ReadFile(filepath.Join("..", "..", "conf", "docs", "reference", "underlayd.jsonc"))
	if err != nil {
		t.Fatal(err)
	}
	conf := filepath.Join(t.TempDir(), "underlayd.json")
	plain, err := hujson.Standardize(slices.Clone(text))
	if err == nil {
		err = os.WriteFile(conf, plain, 0o600)
	}
	if err == nil {
		_, err = config.Read(conf)
	}
	if err != nil {
		t.Error(err)
	}
	tag, keys := regexp.MustCompile("`json:\"(\\w+)"), 0
	for _, source := range []string{"config.go", "datastore.go", "tls.go"} {
		code, err := os.ReadFile(filepath.Join("..", "..", "pkg", "agent", "config", source))
		if err != nil {
			t.Fatal(err)
		}
		for _, key := range tag.FindAllStringSubmatch(string(code), -1) {
			if keys++; !strings.Contains(string(text), `"`+key[1]+`": `) {
				t.Errorf("underlayd.jsonc has no %q", key[1])
			}
		}
	}
	if keys < 6 {
		t.Errorf("found %d keys in the code", keys)
	}
}

// TestKubernetesRights: the chart grants agents and the controller exactly these Kubernetes permissions. Agents cannot change pools and
// networks.
func TestKubernetesRights(t *testing.T) {
	text, err := os.ReadFile(filepath.Join("..", "..", "conf", "kubernetes", "chart", "templates", "rbac.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	text = regexp.MustCompile(`{{.*?}}`).ReplaceAll(text, []byte("underlay")) // the namespace
	got := make(map[string][]string)
	for _, document := range strings.Split(string(text), "\n---\n") {
		var object struct {
			Kind     string
			Metadata struct{ Name string }
			Rules    []struct{ APIGroups, Resources, Verbs []string }
		}
		if err := yaml.Unmarshal([]byte(document), &object); err != nil {
			t.Fatal(err)
		}
		for _, r := range object.Rules {
			role := object.Kind + " " + object.Metadata.Name
			got[role] = append(got[role], fmt.Sprint(r.APIGroups, r.Resources, r.Verbs))
		}
	}
	want := map[string][]string{
		"ClusterRole underlayd": {
			"[underlay-cni.github.io] [ippools networks bgpconfigurations serviceaddresssets controllersets] [get list watch]",
			"[underlay-cni.github.io] [ipblocks] [get list watch create update delete]",
			"[underlay-cni.github.io] [nodeendpoints nodestates] [get list watch create update]",
			"[underlay-cni.github.io] [nodestates/status] [update]",
			"[] [pods namespaces] [get list watch]",
			"[] [pods/status] [patch]",
			"[k8s.cni.cncf.io] [network-attachment-definitions] [get list watch]",
			"[events.k8s.io] [events] [create]",
			"[kubevirt.io] [virtualmachineinstances virtualmachineinstancemigrations] [get list watch]",
			"[k8s.cni.cncf.io] [ipamclaims] [get]",
			"[] [nodes nodes/status] [get list watch update]",
			"[] [nodes/status] [patch]",
			"[networking.k8s.io] [networkpolicies] [get list watch]",
			"[k8s.cni.cncf.io] [multi-networkpolicies] [get list watch]",
			"[policy.networking.k8s.io] [clusternetworkpolicies] [get list watch]",
			"[apiextensions.k8s.io] [customresourcedefinitions] [list watch]",
			"[] [services] [get list watch]",
			"[discovery.k8s.io] [endpointslices] [get list watch]",
		},
		"Role underlayd": {
			"[coordination.k8s.io] [leases] [get list watch create update delete]",
			"[apps] [daemonsets] [get]",
		},
		"ClusterRole underlay-controller": {
			"[underlay-cni.github.io] [ippools ipblocks] [get list watch update delete]",
			"[underlay-cni.github.io] [networks nodeendpoints nodestates] [get list watch]",
			"[underlay-cni.github.io] [ippools/status networks/status] [update]",
			"[] [events] [create patch]",
			"[k8s.cni.cncf.io] [network-attachment-definitions] [list watch create update delete]",
			"[] [nodes] [get list watch]",
			"[] [namespaces] [list watch]",
			"[] [pods] [list watch]",
			"[networking.k8s.io] [networkpolicies] [list watch]",
			"[k8s.cni.cncf.io] [multi-networkpolicies] [list watch]",
			"[policy.networking.k8s.io] [clusternetworkpolicies] [list watch]",
			"[apiextensions.k8s.io] [customresourcedefinitions] [list watch]",
			"[apps] [statefulsets] [get list watch]",
			"[kubevirt.io] [virtualmachines virtualmachineinstances] [get list watch]",
			"[k8s.cni.cncf.io] [ipamclaims] [get list watch]",
			"[k8s.cni.cncf.io] [ipamclaims/status] [patch]",
			"[discovery.k8s.io] [endpointslices] [list watch create update delete]",
			"[] [services/finalizers] [update]",
			"[] [services] [list watch]",
			"[networking.k8s.io] [servicecidrs] [list watch]",
			"[underlay-cni.github.io] [serviceaddresssets controllersets] [get list watch create update]",
		},
		"Role underlay-controller": {
			"[coordination.k8s.io] [leases] [get create update delete]",
		},
		"Role underlay-controller-kubelets": {
			"[coordination.k8s.io] [leases] [get]",
		},
		"ClusterRole underlay-view": {
			"[underlay-cni.github.io] [ippools networks ipblocks nodeendpoints nodestates bgpconfigurations serviceaddresssets controllersets] [get list watch]",
			"[k8s.cni.cncf.io] [network-attachment-definitions multi-networkpolicies ipamclaims] [get list watch]",
		},
		"ClusterRole underlay-edit": {
			"[k8s.cni.cncf.io] [multi-networkpolicies] [create update patch delete deletecollection]",
		},
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("rights (-want +got):\n%s", diff)
	}
}
