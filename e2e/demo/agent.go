package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/api"
)

// datastoreAt is the address of the datastore, which the first host's agent embeds.
const datastoreAt = "192.0.2.1:2379"

// lanPool is the pool of the macvlan containers.
var lanPool = lab.Pool("lan", `
	ipv4: {ranges: [{subnet: 192.0.2.0/24, start: 192.0.2.100, end: 192.0.2.199}]},
	ipv6: {ranges: [{subnet: "2001:db8::/64", start: "2001:db8::100", end: "2001:db8::1ff"}]}`)

// configOf returns the path of the agent's configuration on a host.
func configOf(h *lab.Host) string { return filepath.Join(filepath.Dir(h.DataDir), "underlayd.json") }

// startAgent starts a host's underlayd in its namespace.
func (d *demo) startAgent(h *lab.Host) error {
	folder := filepath.Dir(h.DataDir)
	datastore := map[string]any{"etcd": map[string]any{"endpoints": []string{"http://" + datastoreAt}}}
	if h == d.hosts[0] {
		datastore = map[string]any{"embedded": map[string]any{"dataDir": filepath.Join(folder, "etcd"), "listen": datastoreAt}}
	}
	conf, err := json.Marshal(map[string]any{"node": h.Name, "datastore": datastore,
		"interfaces": map[string]any{"lan": map[string]any{"name": lab.Parent}}})
	if err != nil {
		return err
	}
	if err := os.WriteFile(configOf(h), conf, 0o600); err != nil {
		return err
	}
	log, err := os.OpenFile(filepath.Join(folder, "underlayd.log"), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	// All hosts of a lab share the machine's hostname, which commands print.
	cmd := exec.Command("unshare", "--uts", "sh", "-ec", `hostname "$0"; exec "$@"`, h.Name, filepath.Join(d.bin, "underlayd"), "--config", configOf(h))
	cmd.Env, cmd.Stderr = append(os.Environ(), h.DirEnv()...), log
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // KEEP=1 leaves it running
	if err := h.Do(cmd.Start); err != nil {
		return err
	}
	d.agents[h] = cmd
	return nil
}

// killAgent waits until all hosts with an agent have spare addresses for another
// container, then kills the host's agent.
func (d *demo) killAgent(ctx context.Context, h *lab.Host) error {
	for h := range d.agents {
		if err := hasSpares(ctx, h); err != nil {
			return err
		}
	}
	return d.kill(h)
}

// hasSpares waits until a host has free addresses of the pool "lan". Its agent claims
// them after an ADD.
func hasSpares(ctx context.Context, h *lab.Host) error {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	l := h.Ledger()
	for {
		pool, err := l.ClusterPool(ctx, "lan")
		if err != nil {
			return err
		}
		counts, err := l.Counts(ctx, pool)
		if err != nil || !slices.ContainsFunc(counts, func(c ipam.Counts) bool { return c.Allocatable() == 0 }) {
			return err
		}
		select {
		case <-time.After(50 * time.Millisecond):
		case <-ctx.Done():
			return fmt.Errorf("%s has no spare addresses: %+v", h.Name, counts)
		}
	}
}

func (d *demo) kill(h *lab.Host) error {
	cmd := d.agents[h]
	delete(d.agents, h)
	if cmd == nil {
		return nil
	}
	err := cmd.Process.Kill()
	_ = cmd.Wait() // returns the signal as an error
	return err
}

func (d *demo) startAgents(ctx context.Context) error {
	for _, h := range d.hosts {
		if d.agents[h] == nil {
			if err := d.startAgent(h); err != nil {
				return err
			}
		}
	}
	for _, h := range d.hosts {
		if err := ready(ctx, h); err != nil {
			return err
		}
	}
	return nil
}

func ready(ctx context.Context, h *lab.Host) error {
	c := api.NewClient(h.RunDir)
	defer c.Close()
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	for {
		s, err := c.Status(ctx)
		if err == nil && s.Ready {
			return nil
		}
		select {
		case <-time.After(50 * time.Millisecond):
		case <-ctx.Done():
			return errors.Join(fmt.Errorf("the agent of %s is not ready: %+v", h.Name, s), err)
		}
	}
}

func (d *demo) killAgents() (err error) {
	for h := range d.agents {
		err = errors.Join(err, d.kill(h))
	}
	return err
}

// createPool creates the pool of the macvlan containers.
func (d *demo) createPool(ctx context.Context) error {
	return d.apply(ctx, lanPool)
}

// apply creates objects in the datastore, as an administrator does.
func (d *demo) apply(ctx context.Context, manifests ...string) error {
	_, err := d.hosts[0].Apply(ctx, d.underlayctl(d.hosts[0]), manifests...)
	return err
}

// printBlocks shows which host holds which addresses of the pool. In a flat pool a block is one address.
func (d *demo) printBlocks(ctx context.Context) error {
	d.title("Which host holds which address; those that are not in use are spares (underlayctl block list --pool lan)")
	out, err := d.hosts[1].Exec(ctx, d.underlayctl(d.hosts[1], "block", "list", "--pool", "lan")...)
	for line := range strings.Lines(out) {
		fmt.Fprint(d.out, "  ", line)
	}
	return err
}
