package cni

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/containernetworking/cni/pkg/types/create"
	"github.com/containernetworking/cni/pkg/utils"
	"github.com/containernetworking/cni/pkg/version"
)

// List is a network configuration list, whose plugins this process executes as a container runtime does.
//
// libcni does the same, but links net/http and OpenTelemetry, which add 5 ms to each start of a plugin; see DelegatedPlugin.
type List struct {
	name, version string
	plugins       []listedPlugin
}

// listedPlugin is the configuration of one plugin of a List.
type listedPlugin struct {
	Type string `json:"type"`
	IPAM struct {
		Type string `json:"type"`
	} `json:"ipam"`
	Capabilities map[string]bool `json:"capabilities"`
	// keys has all keys, as they were written.
	keys map[string]json.RawMessage
}

// Runtime has what a container runtime passes to the plugins of a List.
type Runtime struct {
	// These are the variables CNI_CONTAINERID, CNI_NETNS, CNI_IFNAME, CNI_PATH and CNI_ARGS.
	ContainerID, Netns, IfName, Path string
	Args                             [][2]string
	// Capabilities become runtimeConfig of the plugins that declare them.
	Capabilities map[string]any
}

// ParseList reads a network configuration list. Of cniVersion and cniVersions it takes the highest one that it knows.
func ParseList(text []byte) (List, error) {
	var d struct {
		Name        string            `json:"name"`
		CNIVersion  string            `json:"cniVersion"`
		CNIVersions []string          `json:"cniVersions"`
		Plugins     []json.RawMessage `json:"plugins"`
	}
	if err := json.Unmarshal(text, &d); err != nil {
		return List{}, err
	}
	if err := utils.ValidateNetworkName(d.Name); err != nil {
		return List{}, fmt.Errorf("name: %w", err)
	}
	if len(d.Plugins) == 0 {
		return List{}, errors.New("plugins: is empty")
	}
	l := List{name: d.Name, version: d.CNIVersion}
	for _, v := range version.All.SupportedVersions() { // the lowest first
		if v == d.CNIVersion || slices.Contains(d.CNIVersions, v) {
			l.version = v
		}
	}
	for i, text := range d.Plugins {
		var p listedPlugin
		if err := cmp.Or(json.Unmarshal(text, &p), json.Unmarshal(text, &p.keys)); err != nil {
			return List{}, fmt.Errorf("plugins[%d]: %w", i, err)
		}
		if p.Type == "" {
			return List{}, fmt.Errorf("plugins[%d].type: is missing", i)
		}
		l.plugins = append(l.plugins, p)
	}
	return l, nil
}

// Without returns the list without the plugins of a type.
func (l List) Without(pluginType string) List {
	l.plugins = slices.DeleteFunc(slices.Clone(l.plugins), func(p listedPlugin) bool { return p.Type == pluginType })
	return l
}

// CheckInstalled returns an error if a plugin, or its IPAM plugin, is not in the folders of path, which has the form of CNI_PATH.
func (l List) CheckInstalled(path string) error {
	for _, p := range l.plugins {
		for _, name := range []string{p.Type, cmp.Or(p.IPAM.Type, p.Type)} {
			if _, err := findPlugin(name, path); err != nil {
				return fmt.Errorf("failed to find plugin %q: %w", name, err)
			}
		}
	}
	return nil
}

// Add executes the ADD of each plugin, and returns the result of the last one, as JSON with its cniVersion. The error wraps the
// *types.Error of the plugin that has failed.
func (l List) Add(ctx context.Context, rt Runtime) (result json.RawMessage, err error) {
	if err := utils.ValidateInterfaceName(rt.IfName); err != nil {
		return nil, err
	}
	for _, p := range l.plugins {
		if result, err = l.run(ctx, "ADD", p, rt, result); err != nil {
			return nil, err
		}
		if result, err = withVersion(result, cmp.Or(l.version, "0.1.0")); err == nil {
			_, err = create.CreateFromBytes(result)
		}
		if err != nil {
			return nil, fmt.Errorf("plugin %q: ADD: its result: %w", p.Type, err)
		}
	}
	return result, nil
}

// Del executes the DEL of each plugin, the last one first, until one fails. result is that of Add; nil if there is none.
func (l List) Del(ctx context.Context, rt Runtime, result json.RawMessage) error {
	if passed, _ := version.GreaterThanOrEqualTo(l.version, "0.4.0"); !passed {
		result = nil
	}
	for _, p := range slices.Backward(l.plugins) {
		if _, err := l.run(ctx, "DEL", p, rt, result); err != nil {
			return err
		}
	}
	return nil
}

// run executes one plugin, with the configuration that section 3 of the CNI specification derives from the list.
func (l List) run(ctx context.Context, verb string, p listedPlugin, rt Runtime, prev json.RawMessage) (out []byte, err error) {
	conf, runtimeConfig := make(map[string]any), make(map[string]any)
	for key, value := range p.keys {
		conf[key] = value
	}
	conf["name"], conf["cniVersion"] = l.name, l.version
	if prev != nil {
		conf["prevResult"] = prev
	}
	for name, value := range rt.Capabilities {
		if p.Capabilities[name] {
			runtimeConfig[name], conf["runtimeConfig"] = value, runtimeConfig
		}
	}
	var args []string
	for _, a := range rt.Args {
		args = append(args, a[0]+"="+a[1])
	}
	text, err := json.Marshal(conf)
	path, findErr := findPlugin(p.Type, rt.Path)
	if err = cmp.Or(err, findErr); err == nil {
		out, err = execute(ctx, path, text, "CNI_COMMAND="+verb, "CNI_CONTAINERID="+rt.ContainerID, "CNI_NETNS="+rt.Netns,
			"CNI_IFNAME="+rt.IfName, "CNI_PATH="+rt.Path, "CNI_ARGS="+strings.Join(args, ";"))
	}
	if err != nil {
		return nil, fmt.Errorf("plugin %q: %s: %w", p.Type, verb, err)
	}
	return out, nil
}
