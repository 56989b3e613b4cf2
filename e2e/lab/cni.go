package lab

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"

	"github.com/containernetworking/cni/libcni"
	"github.com/containernetworking/cni/pkg/invoke"
	"github.com/containernetworking/cni/pkg/types"
	current "github.com/containernetworking/cni/pkg/types/100"
)

// CNI runs plugins through libcni, as a container runtime on the host does: the plugin
// processes start in the host's namespace. Its methods can be called concurrently.
//
// Each method takes the JSON configuration of one plugin or a list. Plugins get the
// host's directories, because all hosts of a lab share the machine's file system: ours by
// Host.DirEnv, and host-local by its key dataDir, unless that is set.
type CNI struct {
	// Env is added to the plugins' environment, as "KEY=value".
	Env []string
	// Stderr receives the plugins' standard error; nil means this process's.
	Stderr io.Writer

	host *Host
	bin  []string
}

// CNI returns a runtime that searches plugins in these directories, in order.
func (h *Host) CNI(bin ...string) *CNI { return &CNI{host: h, bin: bin} }

// Runtime returns the arguments for an attachment of the container as eth0. The caller
// can set Args (CNI_ARGS) and CapabilityArgs, and change the others, for example to an
// empty NetNS.
func (c *Container) Runtime() *libcni.RuntimeConf {
	return &libcni.RuntimeConf{ContainerID: c.ID, NetNS: c.Path, IfName: "eth0"}
}

// Add runs ADD and returns the result of the last plugin.
func (c *CNI) Add(ctx context.Context, conf string, rt *libcni.RuntimeConf) (result *current.Result, err error) {
	err = c.do(conf, func(cni *libcni.CNIConfig, list *libcni.NetworkConfigList) error {
		answer, err := cni.AddNetworkList(ctx, list, rt)
		if err != nil {
			return err
		}
		result, err = current.NewResultFromResult(answer)
		return err
	})
	return result, err
}

// Check runs CHECK for an attachment that Add created.
func (c *CNI) Check(ctx context.Context, conf string, rt *libcni.RuntimeConf) error {
	return c.do(conf, func(cni *libcni.CNIConfig, list *libcni.NetworkConfigList) error {
		return cni.CheckNetworkList(ctx, list, rt)
	})
}

// Del runs DEL.
func (c *CNI) Del(ctx context.Context, conf string, rt *libcni.RuntimeConf) error {
	return c.do(conf, func(cni *libcni.CNIConfig, list *libcni.NetworkConfigList) error {
		return cni.DelNetworkList(ctx, list, rt)
	})
}

// GC removes the remains of attachments that are not valid. libcni itself sends a DEL for
// those in its cache.
func (c *CNI) GC(ctx context.Context, conf string, valid ...types.GCAttachment) error {
	return c.do(conf, func(cni *libcni.CNIConfig, list *libcni.NetworkConfigList) error {
		return cni.GCNetworkList(ctx, list, &libcni.GCArgs{ValidAttachments: valid})
	})
}

// Status runs STATUS.
func (c *CNI) Status(ctx context.Context, conf string) error {
	return c.do(conf, func(cni *libcni.CNIConfig, list *libcni.NetworkConfigList) error {
		return cni.GetStatusNetworkList(ctx, list)
	})
}

// do runs f in the host's namespace with the parsed configuration.
func (c *CNI) do(conf string, f func(*libcni.CNIConfig, *libcni.NetworkConfigList) error) error {
	list, err := c.host.load(conf)
	if err != nil {
		return err
	}
	var stderr io.Writer = os.Stderr
	if c.Stderr != nil {
		stderr = c.Stderr
	}
	exec := PluginExec(stderr, append(c.host.DirEnv(), c.Env...))
	cni := libcni.NewCNIConfigWithCacheDir(c.bin, c.host.cache, exec)
	return c.host.Do(func() error { return f(cni, list) })
}

// PluginExec executes plugins as libcni does, with additional environment variables ("KEY=value").
func PluginExec(stderr io.Writer, env []string) invoke.Exec {
	return &execWithEnv{&invoke.DefaultExec{RawExec: &invoke.RawExec{Stderr: stderr}}, env}
}

type execWithEnv struct {
	*invoke.DefaultExec
	env []string
}

func (e *execWithEnv) ExecPlugin(ctx context.Context, path string, stdin []byte, env []string) ([]byte, error) {
	return e.DefaultExec.ExecPlugin(ctx, path, stdin, append(env, e.env...))
}

// load parses a configuration and sets the host's directory for host-local.
func (h *Host) load(conf string) (*libcni.NetworkConfigList, error) {
	var wire map[string]any
	if err := json.Unmarshal([]byte(conf), &wire); err != nil {
		return nil, fmt.Errorf("network configuration: %w", err)
	}
	plugins, isList := wire["plugins"].([]any)
	if !isList {
		plugins = []any{wire}
		wire = map[string]any{"name": wire["name"], "plugins": plugins}
		if version, ok := plugins[0].(map[string]any)["cniVersion"]; ok {
			wire["cniVersion"] = version
		}
	}
	for _, p := range plugins {
		plugin, ok := p.(map[string]any)
		if !ok {
			return nil, fmt.Errorf("network configuration: plugin %v is no object", p)
		}
		if ipam, ok := plugin["ipam"].(map[string]any); ok && ipam["type"] == "host-local" && ipam["dataDir"] == nil {
			ipam["dataDir"] = h.DataDir
		}
	}
	full, err := json.Marshal(wire)
	if err != nil {
		return nil, fmt.Errorf("network configuration: %w", err)
	}
	return libcni.NetworkConfFromBytes(full)
}
