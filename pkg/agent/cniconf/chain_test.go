package cniconf

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/google/go-cmp/cmp"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	metadatafake "k8s.io/client-go/metadata/fake"
	clienttesting "k8s.io/client-go/testing"

	"github.com/underlay-cni/underlay/pkg/agent/kube/kubetest"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

// TestChain: ownFile follows the configuration of the network plugin, which never changes, and keeps what service meshes have added.
func TestChain(t *testing.T) {
	t.Parallel()
	const (
		networks = `{"type": "underlay-networks", "capabilities": {"io.kubernetes.cri.pod-annotations": true}}`
		disabled = `{"type": "underlay-networks", "disabled": true, "capabilities": {"io.kubernetes.cri.pod-annotations": true}}`
		ptp      = `{"type": "ptp", "mtu": 1400}`
		flannel  = `{"type": "flannel"}`
		istio    = `{"type": "istio-cni"}`
		hostgw   = `{"type": "underlay-hostgw", "ipam": {"pool": "pods"}}`
		primary  = `{"type": "underlay-hostgw", "ipam": {"pool": "pods", "poolAnnotation": true}}`
	)
	list := func(plugins ...string) string {
		return `{"cniVersion": "1.0.0", "name": "pods", "plugins": [` + strings.Join(plugins, ", ") + `]}`
	}
	atEnd := func(dir string) error { return disable(dir, false) }
	behindCalico := func(dir string) error {
		return errors.Join(os.WriteFile(filepath.Join(dir, "00-calico.conflist"), []byte(list(ptp)), 0o600), chainOther(dir))
	}
	for _, tt := range []struct {
		name             string
		own, other, want string // "" is no file
		hasMultus        bool
		set              func(dir string) error
		err              string
	}{
		{"new", "", list(ptp), list(ptp, networks), false, chainOther, ""},
		{"single plugin", "", `{"cniVersion": "1.0.0", "name": "pods", "type": "ptp"}`, list(`{"cniVersion": "1.0.0", "name": "pods", "type": "ptp"}`, networks), false, chainOther, ""},
		{"other network plugin", list(flannel, networks), list(ptp), list(ptp, networks), false, chainOther, ""},
		{"network plugin is not ready", list(ptp, networks), "", list(ptp, networks), false, chainOther, "set cniConfDir"},
		{"service mesh", list(flannel, networks, istio), list(ptp), list(ptp, networks, istio), false, chainOther, ""},
		{"service mesh in both files", list(ptp, networks, istio), list(ptp, istio), list(ptp, networks, istio), false, chainOther, ""},
		{"Multus came first", "", list(ptp), "", true, chainOther, ""},
		{"Multus came later", list(ptp, networks), list(ptp), list(ptp, disabled), true, chainOther, ""},
		{"Multus left", list(ptp, disabled), list(ptp), list(ptp, networks), false, chainOther, ""},
		{"no primaryNetwork any more", list(primary, networks), list(ptp), list(primary, networks), false, chainOther, "delete this file"},
		{"another file is the first one", "", list(ptp), list(ptp, networks), false, behindCalico, "00-calico.conflist: container runtimes use only the first file"},
		{"agent ends", list(ptp, networks, istio), list(ptp), list(ptp, disabled, istio), false, atEnd, ""},
		{"agent ends, underlay is the primary network", list(primary, networks), list(ptp), list(hostgw, disabled), false, atEnd, ""},
		{"cleanup", list(primary, networks), list(ptp), list(ptp, disabled), false, Disable, ""},
		{"cleanup without another network", list(primary, networks), "", list(hostgw, disabled), false, Disable, ""},
		{"cleanup of a node without underlay", "", list(ptp), "", false, Disable, ""},
		{"remove", list(ptp, disabled), list(ptp), "", false, RemoveConf, ""},
		{"remove beside Multus", list(ptp, disabled), list(ptp), list(ptp), true, RemoveConf, ""},
		{"removed beside Multus", list(ptp), list(ptp), list(ptp), true, RemoveConf, ""},
		{"cleanup again beside Multus", list(ptp), list(ptp), list(ptp), true, Disable, ""},
	} {
		dir := t.TempDir()
		files := map[string]string{ownFile: tt.own, "10-other.conflist": tt.other, "00-readme.txt": "x"}
		if tt.hasMultus {
			files["00-multus.conf"] = `{"name": "multus", "type": "multus-shim"}`
		}
		for name, text := range files {
			if text == "" {
				continue
			}
			if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		for range 2 { // the second call changes nothing
			if err := tt.set(dir); (err == nil) != (tt.err == "") || err != nil && !strings.Contains(err.Error(), tt.err) {
				t.Errorf("%s: %v, want %q", tt.name, err, tt.err)
			}
		}
		if text, _ := os.ReadFile(filepath.Join(dir, "10-other.conflist")); string(text) != tt.other {
			t.Errorf("%s: the file of the network plugin has changed to %s", tt.name, text)
		}
		var got, want any // nil without a file
		text, _ := os.ReadFile(filepath.Join(dir, ownFile))
		_, _ = json.Unmarshal(text, &got), json.Unmarshal([]byte(tt.want), &want)
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("%s (-want +got):\n%s", tt.name, diff)
		}
	}
}

// TestRemoveConf: users add the plugin underlay-networks to the file of a network plugin if Multus came first.
func TestRemoveConf(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	for name, text := range map[string]string{
		"00-multus.conf":    `{"name": "multus", "type": "multus-shim"}`,
		"10-other.conflist": `{"name": "pods", "plugins": [{"type": "ptp"}, {"type": "underlay-networks", "disabled": true}]}`,
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	out, _ := (&Task{Dir: dir, PrimaryNetwork: "pods"}).Sync(t.Context(), &state.Snapshot{})
	if !out.CNIConf.Multus || !strings.Contains(fmt.Sprint(out.Problems), "if Multus was uninstalled, delete this file") {
		t.Errorf("%+v, problems %v", out.CNIConf, out.Problems)
	}
	if err := RemoveConf(dir); err != nil {
		t.Fatal(err)
	}
	if c, err := readConflist(filepath.Join(dir, "10-other.conflist")); err != nil || len(c.plugins) != 1 || typeOf(c.plugins[0]) != "ptp" {
		t.Errorf("%s, %v; want only ptp", c.plugins, err)
	}
}

// TestCheckConf: a folder without any configuration is not the one that the container runtime reads. The network plugin may remove its own for a while.
func TestCheckConf(t *testing.T) {
	t.Parallel()
	task := &Task{Dir: t.TempDir()}
	if err := task.checkConf(); err == nil || !strings.Contains(err.Error(), "set cniConfDir") {
		t.Errorf("empty folder: %v", err)
	}
	if err := os.WriteFile(filepath.Join(task.Dir, ownFile), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := task.checkConf(); err != nil {
		t.Errorf("with the file of the agent: %v", err)
	}
	task = &Task{Dir: t.TempDir(), PrimaryNetwork: "pods"}
	if err := task.checkConf(); err != nil {
		t.Errorf("with primaryNetwork, which may be created later: %v", err)
	}
}

// TestUninstalled: only a certain answer means that the agent was uninstalled. The API server may reject the token of an agent that is about
// to be replaced.
func TestUninstalled(t *testing.T) {
	t.Parallel()
	now := metav1.Now()
	for _, tt := range []struct {
		name                                 string
		daemonSetDeletion, namespaceDeletion *metav1.Time
		response                             error
		want                                 bool
	}{
		{name: "exists"},
		{name: "deleted", response: apierrors.NewNotFound(daemonSetResource.GroupResource(), "underlayd"), want: true},
		{name: "being deleted", daemonSetDeletion: &now, want: true},
		{name: "deleted with its namespace", namespaceDeletion: &now, response: apierrors.NewUnauthorized(""), want: true},
		{name: "new signing key", response: apierrors.NewUnauthorized("")},
		{name: "no rights", response: apierrors.NewForbidden(daemonSetResource.GroupResource(), "underlayd", nil)},
		{name: "no API server", response: errors.New("connection refused")},
	} {
		task := &Task{Client: kubetest.New(t), Namespace: "underlay"}
		client := metadatafake.NewSimpleMetadataClient(metadatafake.NewTestScheme())
		client.PrependReactor("get", "daemonsets", func(clienttesting.Action) (bool, runtime.Object, error) {
			return true, &metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{DeletionTimestamp: tt.daemonSetDeletion}}, tt.response
		})
		task.Metadata = client
		if err := task.Namespaces.GetStore().Add(&metav1.PartialObjectMetadata{ObjectMeta: metav1.ObjectMeta{Name: "underlay", DeletionTimestamp: tt.namespaceDeletion}}); err != nil {
			t.Fatal(err)
		}
		synctest.Test(t, func(t *testing.T) {
			if got := task.uninstalled(t.Context()); got != tt.want {
				t.Errorf("%s: %v", tt.name, got)
			}
		})
	}
}
