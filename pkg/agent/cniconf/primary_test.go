package cniconf

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

// TestPrimaryOnParent: macvlan and ipvlan get Services as the primary network without a setting, or are refused with the way out.
func TestPrimaryOnParent(t *testing.T) {
	t.Parallel()
	const pool = ", ipam: {pool: pods}"
	for spec, refusal := range map[string]string{
		"type: Macvlan, macvlan: {parent: eth1}" + pool:                           "",
		"type: IPVlan, ipvlan: {parent: eth1}" + pool:                             "",
		"type: Macvlan, macvlan: {parent: eth1, mode: Private}, guard: {}" + pool: "",
		"type: Macvlan, macvlan: {parent: eth1, mode: Private}" + pool:            "use Bridge",
		"type: IPVlan, ipvlan: {parent: eth1, flag: VEPA}" + pool:                 "use Bridge",
		"type: Macvlan, macvlan: {parent: eth1}":                                  "name a pool",
		"type: Segment" + pool:                                                    "use another type",
	} {
		task := &Task{Dir: t.TempDir(), PrimaryNetwork: "pods"}
		err := task.writeConf(state.Cluster{CacheStatus: datastore.CacheStatus{Synced: true}, Networks: []datastore.Network{datastoretest.Network("pods", spec)}})
		conf, _ := os.ReadFile(filepath.Join(task.Dir, ownFile)) // there is none after a refusal
		if regexp.MustCompile(`"services": *true`).Match(conf) != (refusal == "") || (err == nil) != (refusal == "") || err != nil && !strings.Contains(err.Error(), refusal) {
			t.Errorf("%s: %v, want %q:\n%s", spec, err, refusal, conf)
		}
	}
}
