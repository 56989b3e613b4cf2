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
	"github.com/underlay-cni/underlay/pkg/testutil"
)

type claimer func(context.Context, client.Claim) error

func (c claimer) Claim(ctx context.Context, q client.Claim) error { return c(ctx, q) }

// newIPAM starts a server and returns a client whose ledger has the cluster pool red.
func newIPAM(t *testing.T, c Claimer) (*IPAM, *client.Client) {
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
	s := NewIPAM(l.RunDir(), slog.New(slog.DiscardHandler))
	if c != nil {
		s.SetClaimer(c)
	}
	testutil.RunTasks(t, s)
	<-s.Ready()
	return s, l
}

func allocate(ctx context.Context, l *client.Client, id string) (ipam.Allocation, error) {
	return l.Allocate(ctx, ipam.AllocateRequest{Attachment: ipam.AttachmentID{Network: "lan", ContainerID: id, IfName: "eth0"}, ClusterPool: "red", Owner: "ns/" + id})
}

// TestClaim: an ADD gets the address that the agent claims, or the agent's error.
func TestClaim(t *testing.T) {
	t.Parallel()
	var owner atomic.Pointer[client.Client] // of the ledger that gets the block
	s, l := newIPAM(t, claimer(func(_ context.Context, q client.Claim) error {
		if q.Owner != "ns/a" {
			return &ipam.FieldError{Path: "pool", Msg: "is full", Code: ipam.CodeTryAgainLater}
		}
		return owner.Load().AddBlock(t.Context(), "uid", netip.MustParsePrefix("10.9.0.4/32"), 1, q.Owner)
	}))
	owner.Store(l)
	changed := s.Subscribe()
	if a, err := allocate(t.Context(), l, "a"); err != nil || a.Addresses[0].Prefix.String() != "10.9.0.4/28" {
		t.Errorf("%+v, %v", a, err)
	}
	<-changed // triggered by the client's datagram
	_, err := allocate(t.Context(), l, "b")
	var refused *client.AgentError
	if !errors.As(err, &refused) || refused.Code != ipam.CodeTryAgainLater || refused.Msg != "pool: is full" {
		t.Errorf("a full pool: %v", err)
	}
}

type chooser func(pod, uid, own string) (client.Choice, error)

func (c chooser) ChoosePool(_ context.Context, pod, uid, own string) (client.Choice, error) {
	return c(pod, uid, own)
}

// TestChoosePool: a plugin gets the pool that a pod has chosen, or the reason why it cannot use that.
func TestChoosePool(t *testing.T) {
	t.Parallel()
	l := client.New(t.TempDir(), t.TempDir())
	s := NewIPAM(l.RunDir(), slog.New(slog.DiscardHandler))
	s.SetChooser(chooser(func(pod, uid, own string) (client.Choice, error) {
		if pod != "ns/a" {
			return client.Choice{}, errors.New("there is no such pool")
		}
		return client.Choice{Pool: own + "-" + uid, Network: "more"}, nil
	}))
	testutil.RunTasks(t, s)
	<-s.Ready()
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
	_, l := newIPAM(t, nil)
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
	_, l := newIPAM(t, claimer(func(ctx context.Context, _ client.Claim) error {
		close(began)
		<-ctx.Done()
		close(ended)
		return ctx.Err()
	}))
	c, err := net.Dial("unix", filepath.Join(l.RunDir(), client.ClaimSocket))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.Write([]byte(`{"pool":"red"}`)); err != nil {
		t.Fatal(err)
	}
	<-began
	c.Close()
	select {
	case <-ended:
	case <-time.After(claimTimeout / 2):
		t.Error("the claim is not cancelled")
	}
}
