package enforcer

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/containerd"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
)

const head = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: db}\n"

// document returns a NetworkPolicy that selects app=db.
func document(rest string) string {
	return head + "spec:\n  podSelector: {matchLabels: {app: db}}\n" + rest
}

// TestParse: what is wrong with a file is named by its document and field. If the selector of a policy is clear, the policy isolates its
// containers and allows nothing. Else the file is refused.
func TestParse(t *testing.T) {
	t.Parallel()
	valid := document("  ingress: [{from: [{podSelector: {matchLabels: {app: web}}}], ports: [{port: 5432}]}]\n")
	const object = `"metadata": {"name": "db"}, "spec": {"podSelector": {"matchLabels": {"app": "db"}}}}`
	const typed = `{"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", ` + object
	for _, tt := range []struct {
		name, text string
		problems   []string // of each policy
		err        string
	}{
		{name: "valid", text: "# for db\n---\n" + valid + "---\n# nothing\n---\n" + valid, problems: []string{"", ""}},
		{name: "MultiNetworkPolicy", text: strings.NewReplacer("networking.k8s.io/v1", "k8s.cni.cncf.io/v1beta1", "NetworkPolicy", "MultiNetworkPolicy").Replace(valid), problems: []string{""}},
		{name: "List", text: "apiVersion: v1\nkind: List\nmetadata: {resourceVersion: ''}\nitems:\n- " + typed + "\n- " + typed, problems: []string{"", ""}},
		{name: "NetworkPolicyList", text: `{"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicyList", "items": [{` + object + `]}`, problems: []string{""}},
		{name: "several JSON objects", text: typed + "\n" + typed + typed, problems: []string{"", "", ""}},
		{name: "only a comment", text: "# " + strings.ReplaceAll(valid, "\n", "\n# ")},
		{name: "unknown field", text: valid + "---\n" + document("  ingress: [{form: []}]\n"), problems: []string{"", `unknown field "spec.ingress[0].form"`}},
		{name: "wrong type", text: document("  ingress: [{ports: 80}]\n"), problems: []string{"spec.ingress.ports: unexpected number"}},
		{name: "invalid value", text: document("  ingress: [{from: [{ipBlock: {cidr: 10.0.0}}]}]\n"),
			problems: []string{`spec.ingress[0].from[0].ipBlock.cidr: Invalid value: "10.0.0": must be a CIDR, such as 10.0.0.0/8 or 2001:db8::/64`}},
		{name: "port by name", text: document("  egress: [{}, {ports: [{port: 80}, {port: http}]}]\n"),
			problems: []string{`spec.egress[1].ports[1].port: Invalid value: "http": has to be a number: only pods of Kubernetes have names for ports`}},
		{name: "no name", text: strings.Replace(valid, "{name: db}", "{}", 1), problems: []string{"metadata.name: Required value: commands and events name the policy by it"}},

		{name: "empty", text: "\n", err: "is empty; to remove its policies, delete it"},
		{name: "syntax", text: valid + "---\n" + document("  ingress: [{\n"), err: "document 2: yaml: line 6: did not find expected node content"},
		{name: "duplicate key", text: valid + "spec: {}\n", err: `document 1: yaml: unmarshal errors:`},
		{name: "another kind", text: "apiVersion: v1\nkind: Pod\n", err: `document 1: apiVersion is "v1" and kind "Pod", want "networking.k8s.io/v1" and "NetworkPolicy"`},
		{name: "another kind in a List", text: "{apiVersion: v1, kind: List, items: [" + typed + ", {apiVersion: v1, kind: Pod}]}", err: `document 1: items[1]: apiVersion is "v1" and kind "Pod"`},
		{name: "unknown field in a List", text: "{apiVersion: v1, kind: List, item: []}", err: `document 1: unknown field "item"`},
		{name: "incomplete second JSON object", text: typed + "\n{", err: "document 1: yaml: "},
		{name: "no object", text: "NetworkPolicy", err: "document 1: the document: unexpected string"},
		{name: "unknown field beside the metadata", text: strings.Replace(valid, "metadata:", "metdata:", 1), err: `document 1: unknown field "metdata"`},
		{name: "unknown field in the metadata", text: strings.Replace(valid, "{name: db}", "{name: db, namespce: shop}", 1), err: `document 1: unknown field "metadata.namespce"`},
		{name: "selector under another key", text: strings.Replace(valid, "podSelector", "podSelecter", 1), err: `document 1: unknown field "spec.podSelecter"`},
		{name: "unknown field in the selector", text: strings.Replace(valid, "matchLabels", "matchLabel", 1), err: `document 1: unknown field "spec.podSelector.matchLabel"`},
		{name: "type of the selector", text: strings.Replace(valid, "{app: db}", "[db]", 1), err: "document 1: spec.podSelector.matchLabels: unexpected array"},
		{name: "no network", text: strings.Replace(valid, "{name: db}", `{name: db, annotations: {k8s.v1.cni.cncf.io/policy-for: " ,"}}`, 1),
			err: "document 1: metadata.annotations[k8s.v1.cni.cncf.io/policy-for]: names no network; without the annotation, the policy applies to all"},
		{name: "value of the selector", text: strings.Replace(valid, "app: db", "app: a b", 1), err: "document 1: spec.podSelector: "},
	} {
		found, err := parse([]byte(tt.text))
		var problems []string
		for _, m := range found {
			p, problem := m.policy.(*networkingv1.NetworkPolicy), ""
			if m.problem != nil {
				problem = m.problem.Error()
				if s := p.Spec; len(s.PolicyTypes) != 2 || len(s.Ingress)+len(s.Egress) > 0 {
					t.Errorf("%s: the invalid policy is %+v, want one that allows nothing", tt.name, s)
				}
			}
			if p.Namespace != "default" || p.Spec.PodSelector.MatchLabels["app"] != "db" {
				t.Errorf("%s: the policy is %+v", tt.name, m.policy)
			}
			problems = append(problems, problem)
		}
		text := ""
		if err != nil {
			text = err.Error()
		}
		if diff := cmp.Diff(tt.problems, problems); diff != "" || !strings.HasPrefix(text, tt.err) || (err == nil) != (tt.err == "") {
			t.Errorf("%s: error %q, want %q; problems (-want +got):\n%s", tt.name, text, tt.err, diff)
		}
	}
}

// folderBed is a folder with policies.
type folderBed struct {
	t *testing.T
	FilesConfig
	changes atomic.Int32
	*Files
}

func (b *folderBed) write(name, text string) {
	b.t.Helper()
	if err := os.WriteFile(filepath.Join(b.Dir, name), []byte(text), 0o600); err != nil {
		b.t.Fatal(err)
	}
}

// names returns the policies in force, with the number of their ingress rules.
func (b *folderBed) names() (names []string) {
	for _, p := range b.latest.Load().policies {
		names = append(names, fmt.Sprintf("%s %d", policy.NameOf(p), len(p.(*networkingv1.NetworkPolicy).Spec.Ingress)))
	}
	return names
}

// TestWatch: changes of files take effect. While a file is not readable, its last valid version applies, also after a restart.
func TestWatch(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		b := &folderBed{t: t, FilesConfig: FilesConfig{Dir: filepath.Join(dir, "policies"), StateFile: filepath.Join(dir, "state", "policies.json")}}
		start := func() (stop func()) {
			ctx, cancel := context.WithCancel(t.Context())
			b.Files = WatchFiles(ctx, b.FilesConfig, func() { b.changes.Add(1) })
			return cancel
		}
		check := func(step string, changes int, want []string, problems ...string) {
			t.Helper()
			time.Sleep(3 * checkInterval)
			synctest.Wait()
			var texts []string
			for _, p := range b.Problems() {
				texts = append(texts, p.String())
			}
			if diff := cmp.Diff(want, b.names()); diff != "" || int(b.changes.Load()) != changes || !slices.EqualFunc(problems, texts, func(want, got string) bool { return strings.Contains(got, want) }) {
				t.Errorf("%s: %d changes, want %d; problems %q, want %q; policies (-want +got):\n%s", step, b.changes.Load(), changes, texts, problems, diff)
			}
		}
		stop := start()
		check("no folder", 0, nil)
		if b.Any() {
			t.Error("there are policies without files")
		}
		if err := os.Mkdir(b.Dir, 0o755); err != nil {
			t.Fatal(err)
		}
		b.write("db.yaml", document("  ingress: [{}]\n"))
		b.write(".db.yaml", document("")) // a temporary file
		b.write("db.yaml~", document(""))
		check("first file", 1, []string{"default/db 1"})
		b.write("web.yml", strings.Replace(document("  ingress: [{}, {}]\n"), "name: db", "name: web, namespace: shop", 1))
		check("second file", 2, []string{"default/db 1", "shop/web 2"})
		b.write("db.yaml", document("  ingress: [{form: []}]\n"))
		check("invalid rule", 3, []string{"default/db 0", "shop/web 2"},
			`db.yaml: document 1: unknown field "spec.ingress[0].form"; until this is corrected, the containers that policy default/db selects have no connections`)
		b.write("web.yml", "spec")
		b.write("new.yaml", "spec")
		check("unclear selectors", 4, []string{"default/db 0", "shop/web 2"}, "db.yaml",
			"new.yaml: document 1: the document: unexpected string; until this is corrected, no policy of the file applies",
			"web.yml: document 1: the document: unexpected string; until this is corrected, the last valid version of the file applies")
		stop()
		stop = start()
		check("restart", 4, []string{"default/db 0", "shop/web 2"}, "db.yaml", "new.yaml", "web.yml")
		b.write("web.yml", document("  ingress: [{}]\n"))
		check("corrected, but with the name of another policy", 5, []string{"default/db 0", "default/db 1"}, "db.yaml", "new.yaml",
			"web.yml: document 1: policy default/db is also in "+b.Dir+"/db.yaml; what either allows is allowed")

		if err := errors.Join(os.Rename(b.Dir, b.Dir+".old"), os.WriteFile(b.Dir, nil, 0o600)); err != nil {
			t.Fatal(err)
		}
		const unreadable = "not a directory; until this is corrected, the last valid versions of all files apply"
		check("unreadable folder", 6, []string{"default/db 0", "default/db 1"}, unreadable)
		stop()
		stop = start()
		check("restart with an unreadable folder", 6, []string{"default/db 0", "default/db 1"}, unreadable)
		if err := os.Remove(b.Dir); err != nil {
			t.Fatal(err)
		}
		check("deleted", 7, nil)
		stop()
		stop = start()
		check("restart without files", 7, nil)
		stop()
	})
}

// TestInput: policies select containers by their labels, on the networks that they name.
func TestInput(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	inventory := containerd.Inventory{
		Namespaces: map[string]map[string]string{"default": {"team": "red", "kubernetes.io/metadata.name": "other"}, "k8s.io": nil},
		Containers: []containerd.Container{{Namespace: "default", ID: "c1", Labels: map[string]string{"app": "db"}}, {Namespace: "default", ID: "c2"}, {Namespace: "k8s.io", ID: "sandbox"},
			{Namespace: "a", ID: "b-c", Labels: map[string]string{"app": "db"}}, {Namespace: "a-b", ID: "c"}},
	}
	var failure error
	asked := 0
	b := &folderBed{t: t, FilesConfig: FilesConfig{Dir: dir, StateFile: filepath.Join(t.TempDir(), "policies.json"),
		Containerd: func(context.Context) (containerd.Inventory, error) {
			asked++
			return inventory, failure
		}}}
	attachment := func(network, id, ifName, runtime, addr string) ipam.AttachmentRecord {
		return ipam.AttachmentRecord{Attachment: ipam.AttachmentID{Network: network, ContainerID: id, IfName: ifName}, Runtime: runtime, Addresses: []netip.Addr{netip.MustParseAddr(addr)}}
	}
	attachments := []ipam.AttachmentRecord{
		attachment("lan", "default-c1", "eth0", "ctr", "192.0.2.1"), attachment("lan", "default-c1", "eth1", "ctr", "192.0.2.2"), attachment("wan", "default-c1", "eth2", "ctr", "198.51.100.1"),
		attachment("lan", "default-c3", "eth0", "nerdctl", "192.0.2.3"), attachment("lan", "sandbox", "eth0", "containerd", "192.0.2.4"), attachment("lan", "x", "eth0", "cnitool", "192.0.2.5"),
		attachment("lan", "a-b-c", "eth0", "nerdctl", "192.0.2.6"),
	}
	b.Files = WatchFiles(t.Context(), b.FilesConfig, func() {})
	pods, err := b.Pods(t.Context(), attachments)
	if diff := cmp.Diff(make([]types.NamespacedName, len(attachments)), pods); diff != "" || err != nil || asked != 0 {
		t.Errorf("without policies, containerd was asked %d times: %v (-want +got):\n%s", asked, err, diff)
	}

	b.write("all.yaml", document(""))
	b.write("lan.yaml", strings.Replace(document(""), "name: db", `name: lan, annotations: {k8s.v1.cni.cncf.io/policy-for: "dmz, lan"}`, 1))
	b.Files = WatchFiles(t.Context(), b.FilesConfig, func() {})
	pods, err = b.Pods(t.Context(), attachments)
	c1 := types.NamespacedName{Namespace: "default", Name: "c1"}
	// containerd will know c3, and not x, which is of another runtime. Two containers have the last ID.
	x := types.NamespacedName{Namespace: "default", Name: "x"}
	if diff := cmp.Diff([]types.NamespacedName{c1, c1, c1, {Name: "default-c3"}, {}, x, {Name: "a-b-c"}}, pods); diff != "" || err != nil {
		t.Errorf("pods: %v (-want +got):\n%s", err, diff)
	}
	for network, want := range map[string]struct {
		policies  []string
		addresses []string
	}{
		"lan": {[]string{"db", "lan"}, []string{"192.0.2.1", "192.0.2.2"}}, "wan": {[]string{"db"}, []string{"198.51.100.1"}}, "dmz": {[]string{"db", "lan"}, nil},
	} {
		in, err := b.Input(network, false)
		var policies []string
		for _, p := range in.Policies {
			policies = append(policies, p.Name)
		}
		in.Pods = slices.DeleteFunc(in.Pods, func(p policy.Pod) bool { return p.Name == x && p.Labels == nil })
		var all []policy.Pod
		if want.addresses != nil {
			pod := policy.Pod{Name: c1, Labels: map[string]string{"app": "db"}}
			for _, a := range want.addresses {
				pod.Addresses = append(pod.Addresses, netip.MustParseAddr(a))
			}
			all = append(all, pod)
		}
		if diff := cmp.Diff(want.policies, policies) + cmp.Diff(all, in.Pods, cmpopts.EquateComparable(netip.Addr{})); diff != "" || err != nil {
			t.Errorf("%s: %v (-want +got):\n%s", network, err, diff)
		}
		if diff := cmp.Diff(map[string]string{"team": "red", "kubernetes.io/metadata.name": "default"}, in.Namespaces["default"]); diff != "" {
			t.Errorf("labels of the namespace (-want +got):\n%s", diff)
		}
	}
	if got := b.Problems(); len(got) != 2 || !strings.HasPrefix(got[0].Message, "containers a/b-c and a-b/c have the same ID") || got[0].Notice ||
		!strings.HasPrefix(got[1].Message, "policy default/lan names network dmz") || !got[1].Notice {
		t.Errorf("problems: %v", got)
	}
	failure = errors.New("no answer")
	if _, err := b.Pods(t.Context(), attachments); !errors.Is(err, failure) {
		t.Errorf("while containerd does not answer: %v", err)
	}
	if in, err := b.Input("lan", false); err != nil || len(in.Policies) != 2 {
		t.Errorf("policies while containerd does not answer: %v, %v", in.Policies, err)
	}
	failure = fs.ErrNotExist
	if _, err := b.Pods(t.Context(), attachments); !errors.Is(err, failure) {
		t.Errorf("without a socket of containerd, but with its containers: %v", err)
	}
	inventory = containerd.Inventory{}
	if pods, err := b.Pods(t.Context(), attachments[5:6]); err != nil || pods[0] != x || b.namespaces["default"] == nil {
		t.Errorf("without containerd: %v, %v", pods, err)
	}
}

// filesWith returns the Files of a folder with some files, by name.
func filesWith(t *testing.T, files map[string]string, read func(context.Context) (containerd.Inventory, error)) *Files {
	t.Helper()
	b := &folderBed{t: t, FilesConfig: FilesConfig{Dir: t.TempDir(), StateFile: filepath.Join(t.TempDir(), "policies.json"),
		Containerd: read}}
	for name, text := range files {
		b.write(name, text)
	}
	return WatchFiles(t.Context(), b.FilesConfig, func() {})
}

func attachedTo(network, id, runtime string) ipam.AttachmentRecord {
	return ipam.AttachmentRecord{Attachment: ipam.AttachmentID{Network: network, ContainerID: id, IfName: "eth0"}, Runtime: runtime}
}

// TestRuntimes: only its own containers make policies wait for containerd. Those of other runtimes are in namespace default, also
// when a rebuilt ledger does not know their runtime.
func TestRuntimes(t *testing.T) {
	t.Parallel()
	foreign, shell, recovered := attachedTo("unknown", "netns-4026532369", ""), attachedTo("lan", "c1", "bash"), attachedTo("lan", "c2", "")
	stopped := fmt.Errorf("%w: %w", containerd.ErrStopped, fs.ErrNotExist)
	inventory := containerd.Inventory{Containers: []containerd.Container{{Namespace: "k8s.io", ID: "sandbox"}, {Namespace: "shop", ID: "db"},
		{Namespace: "a", ID: "b-c"}, {Namespace: "a-b", ID: "c"}}}
	for _, tt := range []struct {
		name        string
		containerd  error
		attachments []ipam.AttachmentRecord
		want        string // the pods
	}{
		{"no containerd", fs.ErrNotExist, []ipam.AttachmentRecord{foreign, shell, recovered}, "[/ default/c1 default/c2]"},
		{"no containerd, but its container", fs.ErrNotExist, []ipam.AttachmentRecord{attachedTo("lan", "shop-db", "ctr")}, "error"},
		{"stopped", stopped, []ipam.AttachmentRecord{foreign, shell}, "[/ default/c1]"},
		{"stopped, and perhaps its container", stopped, []ipam.AttachmentRecord{recovered}, "error"},
		{"running", nil, []ipam.AttachmentRecord{foreign, shell, recovered, attachedTo("lan", "shop-db", ""), attachedTo("lan", "sandbox", ""),
			attachedTo("lan", "a-b-c", "")}, "[/ default/c1 default/c2 shop/db / /a-b-c]"},
	} {
		s := filesWith(t, map[string]string{"db.yaml": document("")}, func(context.Context) (containerd.Inventory, error) {
			if tt.containerd != nil {
				return containerd.Inventory{}, tt.containerd
			}
			return inventory, nil
		})
		pods, err := s.Pods(t.Context(), tt.attachments)
		got := fmt.Sprint(pods)
		if err != nil {
			got = "error"
		}
		if got != tt.want {
			t.Errorf("%s: got %s, want %s; error: %v", tt.name, got, tt.want, err)
		}
	}
}

// TestNothingIgnored: a policy in the folder applies, or one problem says why it does not.
func TestNothingIgnored(t *testing.T) {
	t.Parallel()
	with := func(metadata string) string {
		return strings.Replace(document(""), "name: db", "name: db, "+metadata, 1)
	}
	policyFor := func(networks string) string {
		return with(`annotations: {` + policy.ForAnnotation + `: "` + networks + `"}`)
	}
	const asJSON = "{\n\t\"apiVersion\": \"networking.k8s.io/v1\", \"kind\": \"NetworkPolicy\",\n\t\"metadata\": {\"name\": \"db\"}, \"spec\": {}\n}"
	for _, tt := range []struct {
		name, file, text string
		policies         int // of network lan
		problem          string
	}{
		{"network with a namespace", "db.yaml", policyFor("default/lan"), 1, ""},
		{"network of another namespace", "db.yaml", policyFor("shop/lan"), 1, ""},
		{"only a namespace", "db.yaml", policyFor("default/"), 0, "names no network"},
		{"misspelled network", "db.yaml", policyFor("lna"), 0, "policy default/db names network lna, which no container of this host is on"},
		{"one of two networks", "db.yaml", policyFor("lan, default/dmz"), 1, "names network dmz"},
		{"misspelled namespace", "db.yaml", with("namespace: shpo"), 1, "policy shpo/db selects no container, because containerd has no namespace shpo"},
		{"rules of another direction", "db.yaml", document("  policyTypes: [Ingress]\n  egress: [{}]\n"), 1, "add Egress to spec.policyTypes"},
		{"JSON", "db.json", asJSON, 1, ""},
		{"capitals", "DB.YAML", document(""), 1, ""},
		{"another suffix", "db.conf", document(""), 0, "db.conf: is not read"},
		{"backup", "db.yaml.dpkg-old", document(""), 0, ""},
	} {
		s := filesWith(t, map[string]string{tt.file: tt.text}, func(context.Context) (containerd.Inventory, error) { return containerd.Inventory{}, fs.ErrNotExist })
		lan := []ipam.AttachmentRecord{attachedTo("lan", "c1", "podman")}
		for _, attachments := range [][]ipam.AttachmentRecord{nil, {attachedTo("unknown", "netns-1", "")}, lan, append(lan, attachedTo("dmz", "c2", "podman")), lan} {
			if _, err := s.Pods(t.Context(), attachments); err != nil {
				t.Fatal(err)
			}
		}
		if in, err := s.Input("lan", false); err != nil || len(in.Policies) != tt.policies {
			t.Errorf("%s: %d policies apply, want %d; error: %v", tt.name, len(in.Policies), tt.policies, err)
		}
		if got := s.Problems(); tt.problem == "" && len(got) > 0 || tt.problem != "" && (len(got) != 1 || !strings.Contains(got[0].String(), tt.problem)) {
			t.Errorf("%s: the problems are %v, want %q", tt.name, got, tt.problem)
		}
	}
}
