package netconf

import (
	"encoding/json"
	"testing"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// TestAllowPersistentIPs: ipam-extensions of KubeVirt reads the key of the list, and the plugin its own. No running pod is outdated by it.
func TestAllowPersistentIPs(t *testing.T) {
	var n datastore.Network
	n.Spec.Type = v1alpha1.NetworkMacvlan
	before := Revision(n)
	n.Spec.AllowPersistentIPs = true
	var list struct {
		AllowPersistentIPs bool
		Plugins            []struct{ AllowPersistentIPs bool }
	}
	if err := json.Unmarshal(Secondary(n), &list); err != nil || !list.AllowPersistentIPs || !list.Plugins[0].AllowPersistentIPs || Revision(n) != before {
		t.Errorf("%v: revision %s before, and now:\n%s", err, before, Secondary(n))
	}
}
