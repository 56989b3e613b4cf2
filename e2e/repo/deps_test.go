package repo

import (
	"slices"
	"strings"
	"testing"
)

// layers are the folders that hold packages, and the folders of this module that each may import. A package belongs to the longest
// entry that it is under. Arrows run down: plugins, underlayd and underlayctl, then ipam, then the kernel packages.
var layers = []struct {
	folder  string
	imports []string
	reason  string
}{
	{"plugins", []string{"pkg/cni", "pkg/attachment", "pkg/rtnl", "pkg/link", "ipam"},
		"a plugin has only its own configuration and link; what plugins share is in pkg/attachment"},
	{"plugins/hostgw", []string{"pkg/cni", "pkg/attachment", "pkg/rtnl", "pkg/link", "pkg/nftables", "ipam", "ipam/client"},
		"it also masquerades subnets, which needs no agent"},
	{"plugins/vxlan", []string{"pkg/cni", "pkg/attachment", "pkg/rtnl", "pkg/link", "pkg/vxlan", "ipam", "ipam/client"},
		"it also creates the devices of a segment, which needs no agent"},
	{"plugins/underlay", []string{"ipam", "ipam/client", "ipam/ledger", "pkg/cni", "pkg/dhcp"}, "the IPAM plugin"},
	{"plugins/networks", []string{"ipam/client", "pkg/cni", "ipam", "pkg/netns", "pkg/rtnl"},
		"it asks the agent for the networks of a pod, executes their plugins, and sets the default route; it runs once per pod, on Kubernetes alone"},

	{"pkg/cmd/underlayctl", []string{"pkg/underlayctl"}, "a main"},
	{"pkg/cmd/underlayd", []string{"pkg/agent", "pkg/agent/api"}, "a main"},
	{"pkg/cmd/underlay-controller", []string{"pkg/addressset", "pkg/controller", "pkg/controller/kube", "pkg/hints", "pkg/ownblocks", "pkg/poolblocks", "pkg/stream", "ipam/datastore", "ipam/datastore/kubernetes"}, "a main"},
	{"pkg/controller", []string{"ipam", "ipam/block", "ipam/datastore"}, "what runs once in a cluster, with any datastore"},
	{"pkg/controller/kube", []string{"pkg/addressset", "pkg/agent/policy", "pkg/informer", "pkg/kubepolicy", "pkg/kubevirt", "pkg/controller", "pkg/netconf", "ipam", "ipam/datastore"}, "the part of the controller that the agent does not link"},
	{"pkg/agent", []string{"pkg/addressset", "pkg/agent/policy", "pkg/informer", "pkg/kubepolicy", "pkg/kubevirt", "pkg/agent/api", "ipam", "ipam/block", "ipam/client", "ipam/datastore", "ipam/datastore/etcd", "ipam/datastore/kubernetes", "ipam/ledger", "pkg/acd",
		"pkg/attachment", "pkg/controller", "pkg/dhcp", "pkg/guard", "pkg/hints", "pkg/link", "pkg/netconf", "pkg/netns", "pkg/nftables", "pkg/ownblocks", "pkg/poolblocks", "pkg/reconciler", "pkg/routetable", "pkg/rtnl", "pkg/stream", "pkg/vxlan"},
		"the agent claims blocks and keeps the host's network as the datastore says"},
	{"pkg/agent/state/statetest", []string{"pkg/agent", "ipam", "ipam/datastore", "ipam/ledger", "pkg/testutil"}, "for the tests of tasks"},
	{"pkg/agent/policy", []string{"pkg/guard"}, "the compiler has no I/O; the controller reads policies with the same parser"},
	{"pkg/addressset", []string{"ipam/datastore", "pkg/agent/policy", "pkg/kubepolicy", "pkg/stream"}, "both ends of the address sets"},
	{"pkg/kubepolicy", []string{"pkg/agent/policy", "pkg/informer", "pkg/netconf"}, "what agents and controllers must read alike"},
	{"pkg/kubevirt", []string{"ipam"}, "the names and objects of KubeVirt, without I/O"},
	{"pkg/informer", nil, "client-go without all types of the API"},
	{"pkg/agent/api", []string{"ipam/datastore"}, "a client for other programs, which links nothing of the agent"},
	{"pkg/underlayctl", []string{"pkg/agent/policy", "ipam", "ipam/block", "ipam/client", "ipam/datastore", "ipam/ledger", "pkg/agent", "pkg/agent/api", "pkg/apis/admission", "pkg/dhcp", "pkg/guard", "pkg/link", "pkg/netns", "pkg/rtnl", "pkg/vxlan"},
		"it reads the ledger, the datastore that underlayd.json names, and the kernel; it releases the blocks of a removed node as the agent does"},
	{"pkg/attachment", []string{"ipam", "ipam/client", "ipam/ledger", "pkg/acd", "pkg/cni", "pkg/dhcp", "pkg/guard", "pkg/link", "pkg/netns", "pkg/rtnl"},
		"attachments need IPAM and the kernel packages, and no plugin"},
	{"pkg/cni", []string{"ipam"}, "the CNI specification, with the errors of ipam for wrong JSON"},

	{"pkg/apis/v1alpha1", nil, "the types of the API, for other programs, too"},
	{"pkg/apis/admission", []string{"ipam/datastore"}, "what the API server of Kubernetes does, for objects in etcd"},
	{"pkg/stream", []string{"ipam/datastore"}, "the connection between agents and controllers; it knows nothing of what they say"},
	{"pkg/hints", []string{"ipam", "ipam/block", "ipam/datastore", "pkg/stream"}, "both ends of the questions for free blocks and quotas"},
	{"pkg/ownblocks", []string{"ipam/datastore", "pkg/stream"}, "both ends of the way from the datastore to the node that holds a block"},
	{"pkg/poolblocks", []string{"ipam/datastore", "pkg/stream"}, "both ends of the way from the datastore to the nodes that need the blocks of others"},
	{"pkg/netconf", []string{"ipam/datastore"}, "the CNI configuration of a Network, without I/O"},

	{"ipam", nil, "the types of the domain have no I/O"},
	{"ipam/client", []string{"ipam", "ipam/ledger"}, "how plugins allocate"},
	{"ipam/ledger", []string{"ipam", "pkg/link", "pkg/netns", "pkg/rtnl"},
		"a new ledger finds in the kernel what containers have; plugins link it, so it knows no datastore"},
	{"ipam/block", []string{"ipam", "ipam/datastore"}, "the block protocol has no I/O of its own, so that tests can explore it"},
	{"ipam/datastore", []string{"ipam"}, "typed objects, the cache, the contract of backends and the fake"},
	{"ipam/datastore/etcd", []string{"ipam/datastore"}, "a backend"},
	{"ipam/datastore/kubernetes", []string{"ipam/datastore"}, "a backend"},

	{"pkg/dhcp", []string{"ipam", "ipam/ledger", "pkg/acd", "pkg/netns", "pkg/rtnl"}, "a DEL releases its lease without the agent"},
	{"pkg/acd", []string{"pkg/rtnl"}, "raw sockets on a link"},
	{"pkg/nftables", []string{"pkg/link", "pkg/netns", "pkg/reconciler", "pkg/rtnl"}, "all nftables tables, and the sysctl that masquerading needs"},
	{"pkg/vxlan", []string{"pkg/link", "pkg/netns", "pkg/reconciler", "pkg/routetable", "pkg/rtnl"}, "VXLAN devices, and the entries that lead to peers"},
	{"pkg/routetable", []string{"pkg/netns", "pkg/reconciler", "pkg/rtnl"}, "routes as desired state"},
	{"pkg/link", []string{"pkg/netns", "pkg/rtnl"}, "creates and configures links, and filters what a VLAN or segment may send"},
	{"pkg/reconciler", nil, "desired state of any kind; it knows no kernel"},
	{"pkg/rtnl", []string{"pkg/netns"}, "rtnetlink, below all that creates or reads kernel objects"},
	{"pkg/netns", nil, "network namespaces"},
	{"pkg/guard", []string{"pkg/link", "pkg/netns", "pkg/rtnl"}, "the eBPF programs between containers and their network"},
	{"pkg/fileutil", nil, "locks, and files that are replaced whole"},
	{"pkg/fault", nil, "a failpoint may be anywhere"},

	{"conf/kubernetes/image", nil, "a tool that makes the container image of programs that were built"},
	{"pkg/testutil", []string{"pkg/netns"}, "for the tests of all packages, and the namespaces in which the demo runs"},
	{"e2e", []string{"e2e", "e2e/bench/path", "e2e/bench/peers", "e2e/scale", "ipam", "ipam/client", "ipam/datastore", "ipam/ledger", "pkg/agent/api", "pkg/testutil"},
		"it runs the programs, and reads the ledger and the agent's API as any program may"},
	{"e2e/e2etest", []string{"e2e", "ipam", "ipam/client", "ipam/datastore", "ipam/ledger", "pkg/agent/api", "pkg/guard", "pkg/link", "pkg/netns", "pkg/testutil"},
		"the fixtures of tests also do what an agent does, on hosts that have none"},
	{"e2e/bench/path", []string{"e2e", "ipam", "pkg/agent/api", "pkg/guard", "pkg/link", "pkg/netns", "pkg/rtnl"},
		"it measures policies of any size, without an agent"},
	{"e2e/bench/peers", []string{"pkg/netns", "pkg/reconciler", "pkg/routetable", "pkg/vxlan"},
		"it measures how fast the kernel's tables fill, without an agent"},
	{"e2e/scale", []string{"ipam", "ipam/client", "ipam/datastore", "ipam/datastore/etcd", "ipam/ledger", "pkg/agent", "pkg/controller"},
		"a thousand agents fit into one machine only as tasks of one process"},
}

// anywhere may be imported by all packages. TestPluginDependencies keeps the types of the API out of plugins.
var anywhere = []string{"pkg/apis/v1alpha1", "pkg/fault", "pkg/fileutil"}

// layerOf is the index of the layer that a folder belongs to, or -1.
func layerOf(folder string) int {
	best := -1
	for i, l := range layers {
		if under(folder, l.folder) && (best < 0 || len(l.folder) > len(layers[best].folder)) {
			best = i
		}
	}
	return best
}

func TestImports(t *testing.T) {
	used := make(map[string]bool)
	for _, p := range allPackages(t) {
		i := layerOf(p.folder())
		if i < 0 {
			t.Errorf("%s is not in the table of layers: add it, with what it may import", p.folder())
			continue
		}
		layer := layers[i]
		used[layer.folder] = true
		for _, path := range p.Imports {
			to, ours := strings.CutPrefix(path, module+"/")
			if !ours || slices.Contains(anywhere, to) {
				continue
			}
			target := layerOf(to)
			if target == i || target >= 0 && slices.Contains(layer.imports, layers[target].folder) {
				continue
			}
			t.Errorf("%s imports %s; %s may import %q: %s", p.folder(), to, layer.folder, layer.imports, layer.reason)
		}
	}
	for _, layer := range layers {
		if !used[layer.folder] {
			t.Errorf("there is no package in %s: remove it from the table", layer.folder)
		}
	}
}

// TestTestImports: tests may import more packages than their package does, except for
// these.
func TestTestImports(t *testing.T) {
	for _, p := range allPackages(t) {
		for _, path := range slices.Concat(p.Imports, p.TestImports, p.XTestImports) {
			to, ours := strings.CutPrefix(path, module+"/")
			switch {
			case !ours, to == p.folder():
			case under(to, "e2e") && !under(p.folder(), "e2e"):
				t.Errorf("%s imports %s, which is for end-to-end tests", p.folder(), to)
			case under(to, "plugins"):
				t.Errorf("%s imports %s: a plugin is a program; what others need of it goes to pkg", p.folder(), to)
			}
		}
	}
}

// TestLibraries: one package uses a heavy library, so that it can be replaced, faked, and kept out of programs that do not need it.
func TestLibraries(t *testing.T) {
	libraries := []struct {
		name      string
		importers []string
		reason    string
	}{
		{"github.com/vishvananda/netlink", []string{"pkg/rtnl", "pkg/link", "pkg/guard", "pkg/routetable", "pkg/vxlan", "pkg/nftables", "plugins/networks", "pkg/testutil"},
			"the kernel packages"},
		{"github.com/google/nftables", []string{"pkg/nftables"}, "one writer of nftables"},
		{"github.com/j-keck/arping", []string{"pkg/acd/announce"}, "it waits 5 to 20 ms for each address, for which only the agent has time"},
		{"github.com/insomniacslk/dhcp", []string{"pkg/agent/leases"}, "it links crypto/rand, which would slow down each start of a plugin"},
		{"go.etcd.io/bbolt", []string{"ipam/ledger"}, "one way into the ledger"},
		{"go.etcd.io/etcd", []string{"ipam/datastore/etcd"}, "12 MB, and 16 ms at each start"},
		{"github.com/containerd", []string{"pkg/agent/containerd"}, "garbage collection and network policies ask which containers exist"},
		{"google.golang.org/grpc", []string{"pkg/agent/containerd", "ipam/datastore/etcd"}, "the protocol of containerd and etcd"},
		{"github.com/prometheus", []string{"pkg/agent", "pkg/controller", "pkg/cmd/underlay-controller"}, "a process of 10 ms is not scraped"},
		{"net/http", []string{"pkg/agent", "pkg/cmd/underlay-controller", "pkg/stream", "ipam/datastore/kubernetes"}, "plugins speak to the agent without it"},
		{"github.com/google/go-containerregistry", []string{"conf/kubernetes/image"}, "a build tool writes the container image"},
		{"k8s.io/apiextensions-apiserver", []string{"pkg/apis/admission", "pkg/underlayctl"}, "only underlayctl validates objects; agents do not link CEL"},
		{"k8s.io/apiserver", []string{"pkg/apis/admission"}, "the limits of CEL"},
		{"k8s.io/client-go", []string{"ipam/datastore/kubernetes", "pkg/underlayctl", "pkg/agent/cniconf", "pkg/agent/enforcer", "pkg/agent/kube",
			"pkg/agent/migrations", "pkg/agent/netstatus", "pkg/agent/node", "pkg/agent/podnetworks", "pkg/informer", "pkg/kubepolicy", "pkg/controller/kube"}, "a backend of the datastore, the columns of `get`, the annotations of pods, and network policies"},
		{"github.com/cilium/ebpf", []string{"pkg/agent/enforcer", "pkg/guard", "pkg/link"}, "the packages that have eBPF programs"},
		{"github.com/osrg/gobgp", []string{"pkg/agent/bgp"}, "only the agent needs it; underlayctl and the configuration do not link it"},
		{"github.com/spf13/cobra", []string{"pkg/underlayctl", "pkg/cmd"}, "10 ms at each start"},
	}
	for _, l := range libraries {
		users := 0
		for _, p := range allPackages(t) {
			for _, path := range p.Imports {
				if !under(path, l.name) {
					continue
				}
				users++
				allowed := slices.ContainsFunc(l.importers, func(folder string) bool { return under(p.folder(), folder) })
				if !allowed && !under(p.folder(), "e2e") {
					t.Errorf("%s imports %s, which only %q may: %s", p.folder(), path, l.importers, l.reason)
				}
			}
		}
		atLeast(t, "packages that import "+l.name, users, 1)
	}
}

// TestAPIImports: a program that uses the types of the API gets no other library than apimachinery with them.
func TestAPIImports(t *testing.T) {
	imports := 0
	for _, p := range allPackages(t) {
		if p.folder() != "pkg/apis/v1alpha1" {
			continue
		}
		for _, path := range p.Imports {
			if imports++; !under(path, "k8s.io/apimachinery") {
				t.Errorf("%s imports %s", p.folder(), path)
			}
		}
	}
	atLeast(t, "imports of the API", imports, 2)
}

// TestPluginDependencies: every linked package costs time at each ADD, to read it from
// disk and to run its init functions.
func TestPluginDependencies(t *testing.T) {
	banned := []struct{ name, reason string }{
		{"net/http", "a claim is one JSON request and one response on a unix socket"},
		{"crypto/tls", "it comes with net/http"},
		{"google.golang.org/protobuf", "its init functions are slow; it comes with gRPC"},
		{"github.com/containerd", "it comes with gRPC; the agent uses it"},
		{"google.golang.org/grpc", "1,000 packages"},
		{"github.com/prometheus", "a process of 10 ms is not scraped"},
		{"go.opentelemetry.io", "pkg/invoke of cni v1.3.1 brings it: 1.7 MB and 5 ms at each start"},
		{"go.etcd.io/etcd", "16 ms at each start; the agent uses the datastore"},
		{"k8s.io", "the agent uses the datastore"},
		{"github.com/spf13/cobra", "it is for underlayctl"},
		{"github.com/coreos/go-iptables", "it comes with pkg/ip of the reference plugins"},
		{"github.com/onsi", "a test framework, which registers flags"},
		{"testing", "it registers flags"},
		{"text/template", "it keeps the linker from dropping unused methods"},
		{"html/template", "as text/template"},
	}
	programs := 0
	for _, p := range allPackages(t) {
		if p.Name != "main" || !under(p.folder(), "plugins") {
			continue
		}
		programs++
		for _, b := range banned {
			i := slices.IndexFunc(p.Deps, func(dep string) bool { return under(dep, b.name) })
			if i >= 0 {
				t.Errorf("%s links %s: %s", p.folder(), p.Deps[i], b.reason)
			}
		}
	}
	atLeast(t, "plugin programs", programs, 5)
}
