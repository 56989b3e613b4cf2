package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/containernetworking/cni/libcni"

	"github.com/underlay-cni/underlay/e2e/lab"
	"github.com/underlay-cni/underlay/ipam"
)

// Names of the variants, as in the report and the budgets.
const (
	baseline      = "baseline"
	refNoIPAM     = "reference"
	refHostLocal  = "reference + host-local"
	oursNoIPAM    = "ours, no IPAM"
	oursIPAM      = "ours"
	ipamHostLocal = "host-local"
	ipamOurs      = "underlay"
)

// network is the name of all variants' networks.
const network = "lan"

// object is a JSON object.
type object = map[string]any

// pool is the address range of a network.
type pool struct{ subnet, gateway, everywhere string }

var (
	ipv4 = pool{"10.10.0.0/16", "10.10.0.1", "0.0.0.0/0"}
	ipv6 = pool{"fd00:10::/64", "fd00:10::1", "::/0"}
)

// ipam returns the pool as the `ipam` object of underlay or host-local.
func (p pool) ipam(plugin string) object {
	return object{
		"type":   plugin,
		"ranges": [][]object{{{"subnet": p.subnet, "gateway": p.gateway}}},
		"routes": []object{{"dst": p.everywhere}},
	}
}

// variant is a network configuration with the binaries that attach to it.
type variant struct {
	name  string
	every int // runs in every n-th round; 0 means each
	list  *libcni.NetworkConfigList
	cni   *libcni.CNIConfig
}

// dirs are the directories of a variant, which is measured as if it had the host alone.
type dirs struct{ root, run, data string }

// dirs returns the directories for a name of several parts.
func (b *bench) dirs(parts ...string) dirs {
	name := filepath.Join(parts...)
	root := filepath.Join(b.scratch, name)
	return dirs{root: root, run: filepath.Join("/run", name), data: filepath.Join(root, "data")}
}

func (d dirs) env() []string {
	return []string{ipam.RunDirEnv + "=" + d.run, ipam.DataDirEnv + "=" + d.data}
}

// newVariant returns a variant with a chain of plugins.
func newVariant(name, binaries string, dir dirs, plugins ...object) (variant, error) {
	text, err := json.Marshal(object{"cniVersion": "1.1.0", "name": network, "plugins": plugins})
	if err != nil {
		return variant{}, err
	}
	list, err := libcni.ConfListFromBytes(text)
	if err != nil {
		return variant{}, fmt.Errorf("configure %s: %w", name, err)
	}
	cache, exec := filepath.Join(dir.root, "cache"), lab.PluginExec(os.Stderr, dir.env())
	return variant{name: name, list: list, cni: libcni.NewCNIConfigWithCacheDir([]string{binaries}, cache, exec)}, nil
}

// attachment is one container's interface on a variant's network.
type attachment struct {
	variant
	rt *libcni.RuntimeConf
}

// attachment creates a namespace for a new container.
func (s *stage) attachment(v variant) (attachment, error) {
	path, err := s.namespace()
	if err != nil {
		return attachment{}, err
	}
	container := fmt.Sprintf("bench-%06d", s.count)
	return attachment{v, &libcni.RuntimeConf{ContainerID: container, NetNS: path, IfName: "eth0"}}, nil
}

// add returns the duration of an ADD, as seen by the runtime.
func (a attachment) add(ctx context.Context) (time.Duration, error) {
	start := time.Now()
	if _, err := a.cni.AddNetworkList(ctx, a.list, a.rt); err != nil {
		return 0, fmt.Errorf("%s: ADD: %w", a.name, err)
	}
	return time.Since(start), nil
}

// add creates an attachment, returns the duration of the ADD, and removes it.
func (s *stage) add(ctx context.Context, v variant) (time.Duration, error) {
	a, err := s.attachment(v)
	if err != nil {
		return 0, err
	}
	added, err := a.add(ctx)
	if err != nil {
		return 0, err
	}
	_, err = a.del(ctx)
	return added, err
}

// start returns how long a variant's plugin needs to start and exit without doing
// anything.
func (v variant) start(ctx context.Context) (time.Duration, error) {
	start := time.Now()
	_, err := v.cni.GetVersionInfo(ctx, v.list.Plugins[0].Network.Type)
	return time.Since(start), err
}

// del returns the duration of a DEL.
func (a attachment) del(ctx context.Context) (time.Duration, error) {
	start := time.Now()
	if err := a.cni.DelNetworkList(ctx, a.list, a.rt); err != nil {
		return 0, fmt.Errorf("%s: DEL: %w", a.name, err)
	}
	return time.Since(start), nil
}
