package migrations

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	kubewatch "k8s.io/apimachinery/pkg/watch"
	dynamicfake "k8s.io/client-go/dynamic/fake"
	metadatafake "k8s.io/client-go/metadata/fake"
	clienttesting "k8s.io/client-go/testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/agent/kube/kubetest"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/kubevirt"
)

// port is the only one of a host.
type port struct{ missing, active, migrating bool }

func (p *port) IsActive(ipam.AttachmentID) (bool, error) {
	if p.missing {
		return false, ErrNoPort
	}
	return p.active, nil
}
func (p *port) SetActive(_ ipam.AttachmentID, b bool) error    { p.active = b; return nil }
func (p *port) SetMigrating(_ ipam.AttachmentID, b bool) error { p.migrating = b; return nil }
func (p *port) Close()                                         {}

// node is n1, with an agent that has just started and one pod of the machine ns/db.
type node struct {
	*Task
	t *testing.T
}

func newNode(t *testing.T, p *port, standby bool) node {
	log, l := slog.New(slog.DiscardHandler), client.New(t.TempDir()+"/run", t.TempDir()).Ledger
	n := node{&Task{Client: kubetest.Fake(), Ledger: l, State: state.New(state.Config{Ledger: l, Log: log}), Events: event.NewLog(log, prometheus.NewRegistry()),
		Open: func(context.Context, string) (Ports, error) { return p, nil }}, t}
	_, err := l.Allocate(t.Context(), ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: "a", IfName: "net1"},
		Owner: "ns/virt-launcher-db-a", Machine: ipam.Machine{Name: "ns/db", UID: "i1", Migration: "move", Standby: standby}})
	if err == nil {
		err = n.Start(t.Context(), func() {})
	}
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// say writes the status of the instance, and the phase of the migration unless that is "".
func (n node) say(status, phase string) {
	kubetest.Put(n.t, n.Client, kubevirt.InstanceResource, `{metadata: {name: db, uid: i1}, status: {`+status+`}}`)
	if phase != "" {
		kubetest.Put(n.t, n.Client, kubevirt.MigrationResource, fmt.Sprintf(`{metadata: {name: move, uid: m1, creationTimestamp: %q,
			labels: {kubevirt.io/vmi-name: db}}, spec: {vmiName: db}, status: {phase: %s}}`, time.Now().Format(time.RFC3339), phase))
	}
}

// sync syncs before and after the informers have read what there is. It returns what the agent has done and reports.
func (n node) sync() string {
	var status state.Status
	for range 2 {
		now, err := n.State.ReadLedger(n.t.Context())
		if err == nil {
			status, err = n.Sync(n.t.Context(), now)
		}
		if err != nil {
			n.t.Fatal(err)
		}
		time.Sleep(time.Second)
	}
	var words []string
	for _, a := range n.Metadata.(*metadatafake.FakeMetadataClient).Actions() {
		if patch, ok := a.(clienttesting.PatchAction); ok && strings.Contains(string(patch.GetPatch()), `\"m1\"`) {
			words = append(words, "acknowledged")
		}
	}
	if n.State.Snapshot().Ledger.Attachments[0].Machine.Standby {
		words = append(words, "standby")
	}
	for _, p := range status.Problems {
		words = append(words, p.Name)
	}
	return strings.Join(words, " ")
}

const (
	here, away = "nodeName: n1", "nodeName: n2"
	left       = here + ", migrationState: {migrationUid: m1, targetNode: n2, targetNodeDomainReadyTimestamp: now}"
	arrived    = away + ", migrationState: {migrationUid: m1, targetNode: n1, targetNodeDomainReadyTimestamp: now}"
)

// TestSync: an agent that starts at any point of a migration does what is left to do, and undoes nothing.
func TestSync(t *testing.T) {
	t.Parallel()
	active, passive, yields := port{active: true}, port{}, port{active: true, migrating: true}
	for name, tt := range map[string]struct {
		standby       bool
		status, phase string
		before, after port
		want          string
	}{
		"starts":                  {false, "", "", active, active, ""},
		"source":                  {false, here, "Pending", active, yields, "acknowledged"},
		"source without a port":   {false, here, "Pending", port{missing: true}, port{missing: true}, ""},
		"source after the RARP":   {false, here, "Running", port{migrating: true}, port{migrating: true}, "acknowledged"},
		"source without a RARP":   {false, left, "Running", yields, passive, ""},
		"source, aborted":         {false, here, "Failed", yields, active, ""},
		"source, aborted late":    {false, here, "", port{migrating: true}, active, ""},
		"target":                  {true, away, "Running", passive, passive, "standby"},
		"target after the RARP":   {true, away, "Running", active, active, "standby"},
		"target, arrived":         {true, arrived, "Running", active, active, ""},
		"target without a RARP":   {true, arrived, "Running", passive, active, ""},
		"target, long after":      {true, here, "", passive, active, ""},
		"target, aborted late":    {true, away, "Failed", active, passive, "standby"},
		"target of a dead guest":  {true, arrived + ", phase: Failed", "Failed", passive, passive, "standby"},
		"target that moves again": {true, here, "Pending", active, yields, "acknowledged"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := tt.before
				n := newNode(t, &p, tt.standby)
				n.say(tt.status, tt.phase)
				if got := n.sync(); got != tt.want || p != tt.after {
					t.Errorf("got %q and %+v, want %q and %+v", got, p, tt.want, tt.after)
				}
			})
		})
	}
}

// TestStaleInstance: a source that hears of the end of a migration before it hears of the outcome does not take the machine back.
func TestStaleInstance(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := port{migrating: true}
		n := newNode(t, &p, false)
		n.Dynamic.(*dynamicfake.FakeDynamicClient).PrependWatchReactor(kubevirt.InstanceResource.Resource, clienttesting.DefaultWatchReactor(kubewatch.NewFake(), nil))
		n.say(here, "Running")
		n.sync()
		n.say(left, "Succeeded")
		if n.sync(); p != (port{}) {
			t.Errorf("%+v", p)
		}
	})
}

// TestProblems: the status has a migration that hangs, until it ends.
func TestProblems(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, &port{active: true}, true)
		n.say(away, "Running")
		for _, want := range []string{"standby", "standby MigrationStuck", "standby MigrationStuck MigrationSlow"} {
			if got := n.sync(); got != want {
				t.Errorf("got %q, want %q", got, want)
			}
			time.Sleep(10 * time.Minute)
		}
		n.say(arrived, "Succeeded")
		if got := n.sync(); got != "" {
			t.Errorf("after the end: %q", got)
		}
	})
}

// TestResting: a Sync leaves the port of a machine that just runs alone, unless it is a resync, until a migration begins. After that
// has failed, the machine is connected again.
func TestResting(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p, opened := port{active: true}, 0
		n := newNode(t, &p, false)
		n.say(here, "")
		n.sync()
		n.Open = func(context.Context, string) (Ports, error) { opened++; return &p, nil }
		for want, changed := range []state.Part{state.Attachments, state.All} {
			now := *n.State.Snapshot()
			now.Changed = changed
			if _, err := n.Sync(t.Context(), &now); err != nil || opened != want {
				t.Errorf("the ports were opened %d times, want %d: %v", opened, want, err)
			}
		}
		n.say(here, "Pending")
		if got := n.sync(); got != "acknowledged" || !p.migrating {
			t.Errorf("in a migration: %q, %+v", got, p)
		}
		p.active = false
		n.say(here, "Failed")
		if n.sync(); p != (port{active: true}) {
			t.Errorf("after it has failed: %+v", p)
		}
	})
}
