package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

// plugin logs each call. An ADD of the interface "bad" fails. A DEL of "both" deletes the record, as another DEL at the same time may.
const plugin = `#!/bin/sh
cat >/dev/null
echo "$CNI_COMMAND $CNI_IFNAME" >>"$(dirname "$0")/calls"
[ "$CNI_COMMAND $CNI_IFNAME" != "DEL both" ] || rm "$(dirname "$0")/pods/$CNI_CONTAINERID.json"
[ "$CNI_COMMAND" = ADD ] || exit 0
[ "$CNI_IFNAME" != bad ] || { echo '{"cniVersion": "1.0.0", "code": 100, "msg": "no link"}'; exit 1; }
echo '{"cniVersion": "1.0.0"}'
`

// useDir puts the socket of the agent and the folder pods into dir.
func useDir(t *testing.T, dir string) {
	t.Setenv(ipam.RunDirEnv, dir)
	t.Setenv(ipam.DataDirEnv, dir)
}

// TestAdd: an ADD attaches to the networks that the agent names, and removes all of them if one fails. DEL detaches the last one first, also if the
// record is damaged.
func TestAdd(t *testing.T) {
	for _, tt := range []struct {
		interfaces string
		err        string
		want       string
		damaged    bool
	}{
		{"net1 net2", "", "ADD net1, ADD net2, DEL net2, DEL net1", false},
		{"net1 net2", "", "ADD net1, ADD net2, DEL net2, DEL net1", true},
		{"net1 bad net3", "network default/bad: ", "ADD net1, ADD bad, DEL net3, DEL bad, DEL net1", false},
		// Their DEL would fail, too.
		{"net1 no-plugin", `network default/no-plugin: failed to find plugin "none"`, "", false},
		{"net1 no-ipam", `network default/no-ipam: failed to find plugin "none"`, "", false},
		{"", "", "", false},
		// Only the pod of a virtual machine waits for the annotation, which this agent never writes.
		{"pod1", "no annotation", "ADD pod1, DEL pod1", false},
	} {
		dir, err := os.MkdirTemp("", "n") // t.TempDir is too long for a socket
		if err != nil {
			t.Fatal(err)
		}
		defer os.RemoveAll(dir)
		if err := os.WriteFile(filepath.Join(dir, "fake"), []byte(plugin), 0o755); err != nil {
			t.Fatal(err)
		}
		networks := []client.PodNetwork{}
		for _, name := range strings.Fields(tt.interfaces) {
			config := fmt.Sprintf(`{"cniVersion": "1.0.0", "name": %q, "plugins": [{"type": "fake"}%s]}`, name,
				map[string]string{"no-plugin": `, {"type": "none"}`, "no-ipam": `, {"type": "fake", "ipam": {"type": "none"}}`}[name])
			networks = append(networks, client.PodNetwork{Name: "default/" + name, IfName: name, Config: json.RawMessage(config)})
		}
		serveNetworks(t, dir, networks)

		useDir(t, dir)
		req := &cni.Request{ContainerID: "c1", Netns: "/none", IfName: "eth0", Path: dir, Args: cni.Args{Owner: "default/web"}, Stdin: []byte(
			`{"cniVersion": "1.0.0", "name": "pods", "type": "networks", "prevResult": {"cniVersion": "1.0.0"}}`)}
		if tt.interfaces == "pod1" {
			req.Args.Owner = "default/virt-launcher-db-1"
		}
		conf, err := load(req.Stdin)
		if err != nil {
			t.Fatal(err)
		}
		_, err = add(t.Context(), req, conf)
		if tt.err == "" && err != nil || tt.err != "" && (err == nil || !strings.Contains(err.Error(), tt.err)) {
			t.Errorf("%q: ADD: %v, want %q", tt.interfaces, err, tt.err)
		}
		interfaces := func() (names []string) { // as the agent learns of them
			contents, err := client.Host().Contents(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			for _, p := range contents.Pods {
				for _, i := range p.Interfaces {
					names = append(names, i.IfName)
				}
			}
			return names
		}
		if got, attached := strings.Join(interfaces(), " "), err == nil && tt.interfaces != ""; attached && got != "eth0 "+tt.interfaces || !attached && got != "" {
			t.Errorf("%q: the ledger has the interfaces %q", tt.interfaces, got)
		}
		if tt.damaged {
			if err := os.WriteFile(conf.record("c1"), nil, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if err := del(t.Context(), req, conf); err != nil { // also after a failed ADD, as runtimes do
			t.Errorf("%q: DEL: %v", tt.interfaces, err)
		}
		calls, _ := os.ReadFile(filepath.Join(dir, "calls")) // there is none without networks
		if diff := cmp.Diff(tt.want, strings.Join(strings.Split(strings.TrimSpace(string(calls)), "\n"), ", ")); diff != "" {
			t.Errorf("%q: calls (-want +got):\n%s", tt.interfaces, diff)
		}
		if left, _ := filepath.Glob(dir + "/pods/*"); len(left)+len(interfaces()) > 0 {
			t.Errorf("%q: records are left: %q", tt.interfaces, left)
		}
	}
}

// TestCheck: CRI-O sends CHECK to each new pod, and some plugins, such as whereabouts, do not implement it.
func TestCheck(t *testing.T) {
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "fake"), []byte("#!/bin/sh\nexit 1"), 0o755); err != nil {
		t.Fatal(err)
	}
	useDir(t, dir)
	c := &config{}
	network := client.PodNetwork{Name: "default/lan", IfName: "net1", Config: json.RawMessage(`{"cniVersion": "1.0.0", "name": "lan", "plugins": [{"type": "fake"}]}`)}
	if err := c.write(podRecord{ContainerID: "c1", Secondary: []podAttachment{{PodNetwork: network}}}); err != nil {
		t.Fatal(err)
	}
	if err := check(t.Context(), &cni.Request{ContainerID: "c1", Netns: "/none", Path: dir}, c); err != nil {
		t.Error(err)
	}
}

// TestNoNetworks: a pod without the annotation needs no agent. One with that of Multus for the primary network does, and the agent refuses it.
func TestNoNetworks(t *testing.T) {
	useDir(t, t.TempDir())
	conf, err := load([]byte(`{"cniVersion": "1.0.0", "name": "pods", "type": "networks",
		"prevResult": {"cniVersion": "1.0.0"}, "runtimeConfig": {"io.kubernetes.cri.pod-annotations": {"kubernetes.io/config.source": "api"}}}`))
	if err != nil {
		t.Fatal(err)
	}
	req := &cni.Request{ContainerID: "c1", Netns: "/none", IfName: "eth0", Args: cni.Args{Owner: "default/web"}}
	if result, err := add(t.Context(), req, conf); err != nil || result == nil {
		t.Errorf("ADD: %v, %v", result, err)
	}
	conf.RuntimeConfig.PodAnnotations[client.DefaultNetworkAnnotation] = "lan"
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := add(ctx, req, conf); err == nil || !strings.Contains(err.Error(), "networks of pod default/web") {
		t.Errorf("ADD with another primary network: %v", err)
	}
}

// TestDisabled: Multus attaches the pod to other networks. The pod still responds to the kubelet by its first interface.
func TestDisabled(t *testing.T) {
	t.Parallel()
	n := testutil.NewNetns(t)
	testutil.Batch(t, n, "ip", "link add eth0 type veth peer name host0\nlink set eth0 up\naddr add 192.0.2.7/24 dev eth0")
	conf, err := load([]byte(`{"cniVersion": "1.0.0", "name": "pods", "type": "networks", "disabled": true,
		"prevResult": {"cniVersion": "1.0.0", "ips": [{"address": "192.0.2.7/24"}]}}`))
	if err != nil {
		t.Fatal(err)
	}
	req := &cni.Request{ContainerID: "c1", Netns: fmt.Sprintf("/proc/self/fd/%d", n.Fd()), IfName: "eth0", Args: cni.Args{Owner: "default/web"}}
	if _, err := add(t.Context(), req, conf); err != nil {
		t.Fatal(err)
	}
	if rules := testutil.Exec(t, n, "ip", "rule"); !strings.Contains(rules, "from 192.0.2.7 lookup 10") {
		t.Errorf("rules:\n%s", rules)
	}
}

// TestStatus: the node stays ready while the agent restarts.
func TestStatus(t *testing.T) {
	useDir(t, t.TempDir())
	if err := status(t.Context(), &cni.Request{}, &config{}); err != nil {
		t.Error(err)
	}
}

// TestGC: GC detaches only containers that the runtime has attached to this network. A plugin that needs the namespace does not keep the
// others from releasing addresses.
func TestGC(t *testing.T) {
	dir := t.TempDir()
	for name, text := range map[string]string{"fake": plugin, "sbr": "#!/bin/sh\n[ -n \"$CNI_NETNS\" ]"} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	useDir(t, dir)
	c := &config{}
	for _, r := range []struct{ id, first, ifName string }{
		{"valid", "pods", "net1"}, {"invalid", "pods", "net2"}, {"before", "old-name", "net3"}, {"deleted", "pods", "both"},
	} {
		p := podRecord{ContainerID: r.id, Primary: podAttachment{PodNetwork: client.PodNetwork{Name: r.first, IfName: "eth0"}}}
		p.Secondary = []podAttachment{{PodNetwork: client.PodNetwork{Name: "n", IfName: r.ifName, Config: json.RawMessage(`{"cniVersion": "1.0.0", "name": "n", "plugins": [{"type": "fake"}, {"type": "sbr"}]}`)}}}
		if err := c.write(p); err != nil {
			t.Fatal(err)
		}
		if err := os.Chtimes(c.record(r.id), time.Time{}, time.Now().Add(-2*minAge)); err != nil {
			t.Fatal(err)
		}
	}
	conf, err := load([]byte(
		`{"cniVersion": "1.1.0", "name": "pods", "type": "networks", "cni.dev/valid-attachments": [{"containerID": "valid", "ifname": "eth0"}]}`))
	if err != nil {
		t.Fatal(err)
	}
	if err := collect(t.Context(), &cni.Request{Path: dir}, conf); err != nil {
		t.Error(err)
	}
	calls, _ := os.ReadFile(filepath.Join(dir, "calls"))
	if diff := cmp.Diff("DEL both\nDEL net2\n", string(calls)); diff != "" {
		t.Errorf("calls (-want +got):\n%s", diff)
	}
	left, _ := filepath.Glob(c.record("*"))
	if diff := cmp.Diff([]string{c.record("before"), c.record("valid")}, left); diff != "" {
		t.Errorf("records (-want +got):\n%s", diff)
	}
}

// serveNetworks answers each request on the agent's socket with the networks of a pod, until the test ends.
func serveNetworks(t *testing.T, runDir string, networks []client.PodNetwork) {
	t.Helper()
	socket, err := net.Listen("unix", filepath.Join(runDir, client.Socket))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { socket.Close() })
	go func() {
		for c, err := socket.Accept(); err == nil; c, err = socket.Accept() {
			if q := new(client.Request); json.NewDecoder(c).Decode(q) == nil {
				r := client.Response{Networks: networks}
				if q.WaitStatus != nil {
					r = client.Response{Error: "no annotation", Code: ipam.CodeTryAgainLater}
				}
				_ = json.NewEncoder(c).Encode(r)
			}
			c.Close()
		}
	}()
}
