package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/agent/api"
)

// Sections about the agent, and their variants.
const (
	sectionAgent   = "macvlan, without an agent and with one"
	sectionPools   = "IPAM alone, a local pool and a cluster's"
	sectionClients = "32 clients of one ledger, addresses of a /16 allocated"

	alone     = "without"
	withAgent = "with"

	localPool   = "local pool"
	clusterPool = "cluster pool, free addresses on the node"

	clients       = 32
	fewAllocated  = "100 allocated"
	manyAllocated = "60,000 allocated"
	clientsRounds = 20
)

// agent measures the cost and benefit of the agent.
func (b *bench) agent(ctx context.Context) error {
	if err := b.compareAgent(ctx); err != nil {
		return err
	}
	if err := b.comparePools(ctx); err != nil {
		return err
	}
	return b.shared(ctx)
}

// comparePools measures IPAM from a local pool, and from a cluster pool of which the node
// holds a block. Both run with an agent.
func (b *bench) comparePools(ctx context.Context) (err error) {
	if err := loopbackUp(); err != nil {
		return err
	}
	s, _, err := b.serve(ctx, "pools", `blockSize: {ipv4: 24}, routes: [{dst: 0.0.0.0/0}],
		ipv4: {ranges: [{subnet: 10.10.0.0/16, gateway: 10.10.0.1}]}`)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.Stop()) }()
	var variants []variant
	for _, name := range []string{localPool, clusterPool} {
		dir := b.dirs("agent", "pools", fmt.Sprint(len(variants)))
		conf, agent := object{"type": "underlay", "ipam": ipv4.ipam("underlay")}, object{"node": "n1"}
		if name == clusterPool {
			conf["ipam"] = object{"type": "underlay", "pool": "a"}
			agent["datastore"] = object{"etcd": object{"endpoints": []string{s.Endpoint}}}
		}
		v, err := newVariant(name, b.bin, dir, conf)
		if err != nil {
			return err
		}
		cmd, err := b.launchAgent(ctx, dir, agent)
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, stopAgent(cmd)) }()
		variants = append(variants, v)
	}
	if err := b.await(ctx, variants[1]); err != nil {
		return err
	}
	return b.alternate(ctx, sectionPools, b.rounds, variants)
}

// await retries an ADD for up to half a minute, because the agent may not know a new pool
// yet.
func (b *bench) await(ctx context.Context, v variant) error {
	a, err := b.stage.attachment(v)
	if err != nil {
		return err
	}
	for range 150 {
		if _, err = a.add(ctx); err == nil {
			_, err = a.del(ctx)
			return err
		}
		if err := sleep(ctx, 200*time.Millisecond); err != nil {
			return err
		}
	}
	return err
}

// compareAgent measures a plugin with and without an agent, one attachment at a time.
func (b *bench) compareAgent(ctx context.Context) (err error) {
	var variants []variant
	for _, name := range []string{alone, withAgent} {
		conf := object{"type": "macvlan", "mode": "bridge"}
		v, err := b.network(conf, "agent", name, b.bin, "underlay", ipv4)
		if err != nil {
			return err
		}
		variants = append(variants, v)
		if name == withAgent {
			cmd, launchErr := b.launchAgent(ctx, b.dirs("agent", name), object{})
			if launchErr != nil {
				return launchErr
			}
			defer func() { err = errors.Join(err, stopAgent(cmd)) }()
		}
	}
	return b.alternate(ctx, sectionAgent, b.rounds, variants)
}

// launchAgent starts an agent and waits until it is ready.
func (b *bench) launchAgent(ctx context.Context, dir dirs, conf object) (*exec.Cmd, error) {
	text, err := json.Marshal(conf)
	if err != nil {
		return nil, err
	}
	file := filepath.Join(dir.root, "underlayd.json")
	if err := errors.Join(makeLedger(dir, 0), os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, text, 0o600)); err != nil {
		return nil, err
	}
	cmd := exec.CommandContext(ctx, filepath.Join(b.bin, "underlayd"), "--config", file)
	cmd.Env = append(os.Environ(), dir.env()...)
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	c := api.NewClient(dir.run)
	defer c.Close()
	for range 1000 {
		var s api.Status
		if s, err = c.Status(ctx); err == nil && s.Ready {
			return cmd, nil
		}
		time.Sleep(10 * time.Millisecond)
	}
	return nil, errors.Join(errors.New("the agent is not ready"), err, stopAgent(cmd))
}

func stopAgent(cmd *exec.Cmd) error {
	return errors.Join(cmd.Process.Signal(syscall.SIGTERM), cmd.Wait())
}

// shared measures concurrent clients that allocate and release addresses of one pool,
// alternating between few and many allocated addresses. The clients run in this process,
// because starting a process for each would take longer than the call.
func (b *bench) shared(ctx context.Context) (err error) {
	b.report.declare(sectionClients, fewAllocated, manyAllocated)
	text, err := json.Marshal(ipv4.ipam("underlay"))
	if err != nil {
		return err
	}
	cfg, err := ipam.Load(text, network, nil)
	if err != nil {
		return err
	}
	places := []struct {
		name  string
		level int
		c     *client.Client
	}{{fewAllocated, 100, nil}, {manyAllocated, 60_000, nil}}
	for i, p := range places {
		dir := b.dirs("agent", "clients", fmt.Sprint(p.level))
		if err := makeLedger(dir, p.level); err != nil {
			return err
		}
		places[i].c = client.New(dir.run, dir.data)
	}
	size := max(clients, b.rounds)
	for round := range clientsRounds {
		att := func(i int) ipam.AttachmentID {
			return ipam.AttachmentID{Network: network, ContainerID: fmt.Sprintf("client-%d-%d", round, i), IfName: "eth0"}
		}
		for _, n := range rand.Perm(len(places)) {
			p := places[n]
			err := b.atOnce(p.name, "ADD", size, func(i int) error {
				got, err := p.c.Allocate(ctx, ipam.AllocateRequest{Attachment: att(i), Pool: cfg.Pool})
				if err == nil && len(got.Addresses) != 1 {
					err = fmt.Errorf("answer %+v", got)
				}
				return err
			})
			if err != nil {
				return fmt.Errorf("%s: %w", p.name, err)
			}
			err = b.atOnce(p.name, "DEL", size, func(i int) error {
				_, err := p.c.Release(ctx, ipam.ReleaseRequest{Attachment: att(i)}, nil)
				return err
			})
			if err != nil {
				return fmt.Errorf("%s: %w", p.name, err)
			}
		}
	}
	return nil
}

// atOnce distributes n calls over all clients.
func (b *bench) atOnce(name, verb string, n int, call func(i int) error) error {
	took := make([]time.Duration, n)
	errs := make([]error, n)
	next := make(chan int)
	var all sync.WaitGroup
	start := time.Now()
	for range clients {
		all.Go(func() {
			for i := range next {
				began := time.Now()
				errs[i] = call(i)
				took[i] = time.Since(began)
			}
		})
	}
	for i := range n {
		next <- i
	}
	close(next)
	all.Wait()
	b.report.recordWhole(sectionClients, name, verb, time.Since(start))
	b.report.record(sectionClients, name, verb, took...)
	return errors.Join(errs...)
}

// judgeAgent compares the measurements with the agent's budgets.
func (r *Report) judgeAgent(judge func(what string, limit float64, atLeast bool, measured float64)) {
	if without, with := r.find(sectionAgent, alone, "ADD"), r.find(sectionAgent, withAgent, "ADD"); without != nil && with != nil {
		judge("ADD with an agent: x without one", 1.2, false, with.MedianMS/without.MedianMS)
	}
	few, many := r.find(sectionClients, fewAllocated, "ADD"), r.find(sectionClients, manyAllocated, "ADD")
	if few != nil && many != nil {
		judge("32 clients of one ledger: allocations a second", 1000, true, few.PerSecond)
		judge("32 clients of one ledger: p99 ms", 50, false, milliseconds(quantile(few.times, 0.99)))
		judge("32 clients of one ledger: allocations a second with 100 allocated x 60,000", 2, false, few.PerSecond/many.PerSecond)
	}
}
