package server

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/agent/state/statetest"
)

type claimer func(context.Context, client.Claim) error

func (c claimer) Claim(ctx context.Context, q client.Claim) error { return c(ctx, q) }

// newPlugins starts a server and returns a client whose ledger has the cluster pool red.
func newPlugins(t *testing.T, c Claimer) (Plugins, *client.Client) {
	t.Helper()
	dir := t.TempDir()
	l := client.New(filepath.Join(dir, "run"), dir)
	l.Ledger = ledger.New(ledger.Options{RunDir: l.RunDir(), AuditLog: filepath.Join(dir, "audit.jsonl"), Discover: func() ([]ipam.DiscoveredAttachment, error) { return nil, nil }})
	conf, err := ipam.Load([]byte(`{"subnet":"10.9.0.0/28"}`), "red", nil)
	if err != nil {
		t.Fatal(err)
	}
	conf.Pool.UID = "uid"
	if err := l.SetPools(t.Context(), []ipam.Pool{conf.Pool}); err != nil {
		t.Fatal(err)
	}
	// It has a Ledger of its own, so that it does not notice writes without a notification.
	store, _ := statetest.Run(t, state.Config{Ledger: statetest.NewLedger(dir)})
	s := Plugins{RunDir: l.RunDir(), State: store, Log: slog.New(slog.DiscardHandler), Claimer: c, Pods: pods{}}
	serve(t, s.Serve)
	return s, l
}

func allocate(ctx context.Context, l *client.Client, id string) (ipam.Allocation, error) {
	return l.Allocate(ctx, ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: id, IfName: "eth0"}, ClusterPool: "red", Owner: "ns/" + id})
}

// TestClaim: an ADD gets the address that the agent claims, or the agent's error.
func TestClaim(t *testing.T) {
	t.Parallel()
	var owner atomic.Pointer[client.Client] // of the ledger that gets the block
	s, l := newPlugins(t, claimer(func(_ context.Context, q client.Claim) error {
		if q.Owner != "ns/a" {
			return &ipam.FieldError{Path: "pool", Msg: "is full", Code: ipam.CodeTryAgainLater}
		}
		return owner.Load().AddBlock(t.Context(), "uid", netip.MustParsePrefix("10.9.0.4/32"), 1, q.Owner)
	}))
	owner.Store(l)
	if a, err := allocate(t.Context(), l, "a"); err != nil || a.Addresses[0].Prefix.String() != "10.9.0.4/28" {
		t.Errorf("%+v, %v", a, err)
	}
	soon, cancel := context.WithTimeout(t.Context(), 4*time.Second) // without the notification, it takes five
	defer cancel()
	must(t, s.State.Wait(soon, func(now *state.Snapshot) bool { return len(now.Ledger.Attachments) == 1 }))
	_, err := allocate(t.Context(), l, "b")
	var refused *client.AgentError
	if !errors.As(err, &refused) || refused.Code != ipam.CodeTryAgainLater || refused.Msg != "pool: is full" {
		t.Errorf("a full pool: %v", err)
	}
}

// pods knows the pod ns/a.
type pods struct{}

func (pods) ChoosePool(_ context.Context, pod, uid, own string) (client.Choice, error) {
	if pod != "ns/a" {
		return client.Choice{}, errors.New("there is no such pool")
	}
	return client.Choice{Pool: own + "-" + uid, Network: "more"}, nil
}

func (pods) PodNetworks(_ context.Context, pod, uid string) ([]client.PodNetwork, error) {
	return []client.PodNetwork{{Name: pod + " " + uid}}, nil
}

func (pods) WaitStatus(context.Context, string, string) error { return nil }

func (pods) Owner(_ context.Context, i client.Interface) (client.Owner, error) {
	return client.Owner{Kind: map[string]ipam.OwnerKind{"ns/db-0": ipam.OwnerStatefulSet}[i.Pod.Name]}, nil
}

func (pods) CheckRequested(_ context.Context, q client.Claim) error {
	if len(q.Addresses) > 0 && q.Owner == "ns/greedy" {
		return errors.New("not requestable")
	}
	return nil
}

// claimRecorder is a Claimer that claims nothing.
type claimRecorder chan client.Claim

func (c claimRecorder) Claim(_ context.Context, q client.Claim) error {
	c <- q
	return errors.New("claimed")
}

// TestOwners: only the pod of a StatefulSet claims a reservation, and no pod claims an address that it may not request.
func TestOwners(t *testing.T) {
	t.Parallel()
	claims := make(claimRecorder, 1)
	_, l := newPlugins(t, claims)
	conf, err := ipam.Load([]byte(`{"subnet": "10.9.0.0/24", "sticky": true}`), "red", nil)
	conf.Pool.UID = "uid"
	must(t, errors.Join(err, l.SetPools(t.Context(), []ipam.Pool{conf.Pool})))
	req := ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: "a", IfName: "net1"}, ClusterPool: "red"}
	for name, want := range map[string]ipam.Reservation{
		"ns/db-0": {Kind: ipam.OwnerStatefulSet, Interface: "net1"}, "ns/bare": {}, "box": {Kind: ipam.OwnerName, Interface: "net1"},
	} {
		req.Owner, req.Name = name, name
		if _, err := l.Allocate(t.Context(), req); len(claims) == 0 {
			t.Fatalf("%s: %v", name, err)
		}
		if q := <-claims; q.Reservation != want || q.Owner != name {
			t.Errorf("%s claims %+v", name, q)
		}
	}
	req.Owner, req.Name, req.Addresses = "ns/greedy", "", []netip.Addr{netip.MustParseAddr("10.9.0.5")}
	if _, err := l.Allocate(t.Context(), req); err == nil || !strings.Contains(err.Error(), "not requestable") || len(claims) > 0 {
		t.Errorf("a refused request: %v", err)
	}
}

// TestWaitNetwork: an ADD that waits goes on when the network becomes ready.
func TestWaitNetwork(t *testing.T) {
	t.Parallel()
	s, l := newPlugins(t, nil)
	waiting, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	request := client.Request{WaitNetwork: &client.NetworkWait{Name: "pods"}}
	if _, err := s.handle(waiting, request); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("before it is ready: %v", err)
	}
	must(t, l.SetNetworks(t.Context(), map[string]ipam.NetworkState{"pods": {Ready: true}}))
	_, err := s.handle(t.Context(), request)
	must(t, err)
}

// TestPods: a plugin gets the networks of a pod, and the pool that it has chosen or the reason why it cannot use that.
func TestPods(t *testing.T) {
	t.Parallel()
	_, l := newPlugins(t, nil)
	if n, err := l.PodNetworks(t.Context(), "ns/a", "7"); err != nil || len(n) != 1 || n[0].Name != "ns/a 7" {
		t.Errorf("%+v, %v", n, err)
	}
	if c, err := l.ChoosePool(t.Context(), "ns/a", "7", "red"); err != nil || c != (client.Choice{Pool: "red-7", Network: "more"}) {
		t.Errorf("%+v, %v", c, err)
	}
	_, err := l.ChoosePool(t.Context(), "ns/b", "7", "red")
	var refused *client.AgentError
	if !errors.As(err, &refused) || refused.Code != ipam.CodeTryAgainLater || refused.Msg != "there is no such pool" {
		t.Errorf("%v", err)
	}
}

func TestNoDatastore(t *testing.T) {
	t.Parallel()
	_, l := newPlugins(t, nil)
	_, err := allocate(t.Context(), l, "a")
	var refused *client.AgentError
	if !errors.As(err, &refused) || refused.Code != ipam.CodeInvalidConfig || !strings.Contains(refused.Msg, `set "datastore" in underlayd.json`) {
		t.Errorf("%v", err)
	}
}

// TestPluginGone: a claim is cancelled when its plugin exits.
func TestPluginGone(t *testing.T) {
	t.Parallel()
	began, ended := make(chan struct{}), make(chan struct{})
	_, l := newPlugins(t, claimer(func(ctx context.Context, _ client.Claim) error {
		close(began)
		<-ctx.Done()
		close(ended)
		return ctx.Err()
	}))
	c, err := net.Dial("unix", filepath.Join(l.RunDir(), client.Socket))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.Write([]byte(`{"claim":{"pool":"red"}}`)); err != nil {
		t.Fatal(err)
	}
	<-began
	c.Close()
	select {
	case <-ended:
	case <-time.After(answerTimeout / 2):
		t.Error("the claim is not cancelled")
	}
}
