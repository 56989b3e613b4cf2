package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"net/url"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/controller"
	"github.com/underlay-cni/underlay/pkg/stream"
)

// patience is how long a source may fail before agents are told. A watch that is opened again is no reason for thousands to move.
const patience = 5 * time.Second

// agents is the part of a replica that serves agents, whether or not it leads.
type agents struct {
	*stream.Server
	key   stream.Key
	cache *datastore.Cache
	log   *slog.Logger
	// sources each return an error until what a handler needs has been read, and while it is out of date.
	sources []func() error
	serving atomic.Bool
	// lastCurrent is when stale last found no error.
	lastCurrent time.Time
}

func newAgents(cache *datastore.Cache, log *slog.Logger) *agents {
	a := &agents{key: stream.NewKey("underlay-controller"), cache: cache, log: log}
	a.Server = stream.NewServer(stream.ServerConfig{Key: a.key, Log: log, Stale: a.stale,
		KeyOf: func(node datastore.NodeID) string { return cache.NodeState(node).Status.PublicKey }})
	a.sources = append(a.sources, func() error {
		status := cache.Status()
		if !status.Synced {
			return errors.Join(errors.New("the datastore has not been read yet"), status.Err)
		}
		return status.Err
	})
	return a
}

// ready returns nil once agents are served. An update of the Deployment waits for that before it ends the next replica.
func (a *agents) ready() error {
	if a.serving.Load() {
		return nil
	}
	return a.err()
}

// stale is stream.ServerConfig.Stale.
func (a *agents) stale() error {
	err := a.err()
	if err == nil {
		a.lastCurrent = time.Now()
	}
	if time.Since(a.lastCurrent) < patience {
		return nil
	}
	return err
}

func (a *agents) err() error {
	var errs []error
	for _, source := range a.sources {
		errs = append(errs, source())
	}
	return errors.Join(errs...)
}

// run serves agents from when all sources have been read, until ctx ends. apiServer is the URL of the API server.
func (a *agents) run(ctx context.Context, client datastore.Client, o options, hostname, apiServer string) error {
	for tick := time.Tick(50 * time.Millisecond); a.ready() != nil; {
		select {
		case <-ctx.Done():
			return nil
		case <-tick:
		}
	}
	a.serving.Store(true)
	addresses, err := listenAddresses(ctx, o.addresses, apiServer)
	if err != nil {
		return fmt.Errorf("--address: %w", err)
	}
	self := datastore.Controller{Hostname: hostname, PublicKey: a.key.Public()}
	var listeners []net.Listener
	for _, address := range addresses {
		l, err := (&net.ListenConfig{Control: sharePort}).Listen(ctx, "tcp", net.JoinHostPort(address, strconv.Itoa(int(o.port))))
		if err != nil {
			return fmt.Errorf("--port (controllerPort of the Helm chart): %w", err)
		}
		defer l.Close()
		listeners, self.Addresses = append(listeners, l), append(self.Addresses, l.Addr().(*net.TCPAddr).AddrPort())
	}
	a.log.Info("serving agents", "addresses", self.Addresses)
	var running sync.WaitGroup
	running.Go(func() { controller.Announce(ctx, client, a.cache, self, a.log) })
	a.Serve(ctx, listeners...)
	running.Wait()
	return nil
}

// listenAddresses returns the addresses of the flag, or else the one from which this host reaches the API server.
func listenAddresses(ctx context.Context, flag []string, apiServer string) ([]string, error) {
	for _, address := range flag {
		if a, err := netip.ParseAddr(address); err != nil || a.IsUnspecified() {
			return nil, fmt.Errorf("%q is not the IP address of a host", address)
		}
	}
	if len(flag) > 0 {
		return flag, nil
	}
	u, err := url.Parse(apiServer)
	if err != nil {
		return nil, err
	}
	conn, err := new(net.Dialer).DialContext(ctx, "udp", net.JoinHostPort(u.Hostname(), "443")) // it sends nothing
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	return []string{conn.LocalAddr().(*net.UDPAddr).IP.String()}, nil
}

// sharePort lets all replicas run on one node. The kernel then spreads the agents over them.
func sharePort(_, _ string, conn syscall.RawConn) (err error) {
	controlErr := conn.Control(func(fd uintptr) { err = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_REUSEPORT, 1) })
	return errors.Join(controlErr, err)
}
