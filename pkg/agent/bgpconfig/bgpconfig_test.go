package bgpconfig

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/ipam/datastore/datastoretest"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
)

// TestSync: the first BGPConfiguration by name that selects the node applies, whatever others are invalid. The node keeps its
// settings while it lacks a password, while an invalid object may be meant for it, and for a while after the last one is gone.
func TestSync(t *testing.T) {
	t.Parallel()
	conf := config.Config{DataDir: t.TempDir(), Dir: t.TempDir()}
	synctest.Test(t, func(t *testing.T) {
		b := datastoretest.NewFake()
		store, _ := statetest.Run(t, state.Config{Cache: datastore.NewCache(b), Node: "n1", Labels: map[string]string{"rack": "2"}}, &Task{Config: conf})
		must := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		create := func(name, spec string) {
			_, err := b.Create(t.Context(), datastore.Object{Kind: datastore.BGPKind, Meta: datastore.Meta{Name: name}, Spec: []byte(spec)})
			must(err)
		}
		remove := func(names ...string) {
			for _, name := range names {
				must(datastore.Client{Backend: b}.Delete(t.Context(), datastore.BGPKind, name))
			}
		}
		want := func(when string, after time.Duration, as uint32, problem string) {
			t.Helper()
			time.Sleep(after)
			synctest.Wait()
			now, got := store.Snapshot(), uint32(0)
			if s := now.BGP.Settings; s != nil {
				got = s.AS
			}
			if got != as || (len(now.Problems) == 0) != (problem == "") || !strings.Contains(fmt.Sprint(now.Problems), problem) {
				t.Errorf("%s: AS %d, problems %v; want %d, %q", when, got, now.Problems, as, problem)
			}
		}
		want("without objects", time.Second, 0, "")
		create("d-rest", `{"localASN": 3}`)
		want("without a selector", time.Second, 3, "")
		create("b-invalid", `{"localASN": 9, "nodeSelector": {"matchLabels": {"rack": "rack 0"}}}`)
		create("b-rack1", `{"localASN": 1, "nodeSelector": {"matchLabels": {"rack": "1"}}}`)
		create("c-rack2", `{"localASN": 2, "nodeSelector": {"matchExpressions": [{"key": "rack", "operator": "In", "values": ["1", "2"]}]}}`)
		want("with selectors", time.Second, 2, "")

		create("a", `{"localASN": 4, "peers": [{"gateway": true, "passwordSecretRef": {"name": "bgp", "key": "rack2"}}]}`)
		want("without the password", time.Second, 2, `BGPConfiguration "a": spec.peers[0].passwordSecretRef: open `)
		dir := filepath.Join(conf.Dir, "secrets", "bgp")
		must(errors.Join(os.MkdirAll(dir, 0o700), os.WriteFile(filepath.Join(dir, "rack2"), []byte("secret"), 0o600)))
		want("with the password", 2*retryInterval, 4, "")

		remove("d-rest", "c-rack2", "a")
		want("beside an invalid object", 2*withdrawDelay, 4, "")
		remove("b-invalid")
		want("while another one may follow", withdrawDelay/2, 4, "")
		want("later", withdrawDelay, 0, "")
	})
}
