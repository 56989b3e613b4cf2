package cniconf

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/underlay-cni/underlay/pkg/fileutil"
)

// PluginType is the name under which the agent's pod installs plugins/networks.
const PluginType = "underlay-networks"

// ownFile has the configuration of the pods' primary network, then the plugin underlay-networks, then plugins that others have added, such
// as those of service meshes. Container runtimes use the first file of the folder. The agent changes no file of a network plugin: k3s and
// flannel write theirs again at each boot, and pods that start before the agent would lack their secondary networks.
const ownFile = "00-underlay.conflist"

// conflist is a network configuration list.
type conflist struct {
	list    map[string]json.RawMessage
	plugins []json.RawMessage
}

// typeOf returns the type of a plugin; "" if its configuration is invalid.
func typeOf(plugin json.RawMessage) string {
	var conf struct{ Type string }
	_ = json.Unmarshal(plugin, &conf)
	return conf.Type
}

// confFiles returns the files in dir that container runtimes read. They use the first one.
func confFiles(dir string) (paths []string, err error) {
	files, err := os.ReadDir(dir)
	for _, f := range files {
		if slices.Contains([]string{".conflist", ".conf", ".json"}, filepath.Ext(f.Name())) {
			paths = append(paths, filepath.Join(dir, f.Name()))
		}
	}
	return paths, err
}

func readConflist(path string) (c conflist, err error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return c, err
	}
	if c, err = parseConflist(text); err != nil {
		err = fmt.Errorf("%s: %w", path, err)
	}
	return c, err
}

// parseConflist also reads the configuration of a single plugin, as a list of one.
func parseConflist(text []byte) (c conflist, err error) {
	if err := json.Unmarshal(text, &c.list); err != nil {
		return c, err
	}
	if c.list["plugins"] == nil {
		maps.DeleteFunc(c.list, func(key string, _ json.RawMessage) bool { return key != "cniVersion" && key != "name" })
		c.plugins = []json.RawMessage{text}
		return c, nil
	}
	return c, json.Unmarshal(c.list["plugins"], &c.plugins)
}

// write replaces a file, unless it has the same text already.
func (c conflist) write(path string) (err error) {
	if c.list["plugins"], err = json.Marshal(c.plugins); err != nil {
		return err
	}
	text, err := json.MarshalIndent(c.list, "", "  ")
	if err != nil {
		return err
	}
	text = append(text, '\n')
	if have, err := os.ReadFile(path); err == nil && bytes.Equal(have, text) {
		return nil
	}
	return fileutil.WriteFile(path, text, 0o600)
}

// usesMultus reports whether the configuration is that of Multus, which serves the same annotation.
func (c conflist) usesMultus() bool {
	return slices.ContainsFunc(c.plugins, func(p json.RawMessage) bool { return strings.Contains(typeOf(p), "multus") })
}

// multusFile returns the configuration of Multus if that is the first in dir, so that Multus attaches pods; else "". Multus may use ownFile
// for their primary network.
func multusFile(dir string) (path string) {
	files, _ := confFiles(dir)
	if len(files) == 0 {
		return ""
	}
	if c, err := readConflist(files[0]); err != nil || !c.usesMultus() {
		return ""
	}
	return files[0]
}

func hasMultus(dir string) bool { return multusFile(dir) != "" }

// networksConf returns the configuration of the plugin underlay-networks.
func networksConf(disabled bool) json.RawMessage {
	o := map[string]any{"type": PluginType, "capabilities": map[string]any{"io.kubernetes.cri.pod-annotations": true}}
	if disabled {
		o["disabled"] = true
	}
	text, _ := json.Marshal(o) // no value in it can fail
	return text
}

// indexNetworks returns the index of the plugin underlay-networks in c.plugins, or -1.
func (c conflist) indexNetworks() int {
	return slices.IndexFunc(c.plugins, func(p json.RawMessage) bool { return typeOf(p) == PluginType })
}

// otherNetwork returns the first configuration in dir that is neither ownFile nor that of Multus.
func otherNetwork(dir string) (conflist, error) {
	files, err := confFiles(dir)
	for _, path := range files {
		if filepath.Base(path) == ownFile {
			continue
		}
		if c, err := readConflist(path); err != nil || !c.usesMultus() {
			return c, err
		}
	}
	if err == nil {
		err = fmt.Errorf("%s has no configuration of a network plugin; if the container runtime reads other folders, as on k3s and MicroK8s, set cniConfDir and cniBinDir to these: see conf/docs/getting-started/kubernetes.md", dir)
	}
	return conflist{}, err
}

// chain returns the new content of ownFile: first, the plugin underlay-networks, and the plugins that others have added to own, which is
// the old content.
func chain(own, first conflist, disabled bool) conflist {
	var added []json.RawMessage
	if i := own.indexNetworks(); i >= 0 {
		added = own.plugins[i+1:]
	}
	plugins := slices.DeleteFunc(slices.Clone(first.plugins), func(p json.RawMessage) bool {
		return typeOf(p) == PluginType || slices.ContainsFunc(added, func(a json.RawMessage) bool { return typeOf(a) == typeOf(p) })
	})
	first.plugins = slices.Concat(plugins, []json.RawMessage{networksConf(disabled)}, added)
	return first
}

// chainOther writes ownFile for the primary network of pods, which is one of another project. While there is none, the file stays: network plugins
// may remove theirs until they are ready. If Multus was installed first, there is no ownFile.
func chainOther(dir string) error {
	path := filepath.Join(dir, ownFile)
	own, err := readConflist(path)
	if errors.Is(err, fs.ErrNotExist) && hasMultus(dir) {
		return nil
	}
	other, err := otherNetwork(dir)
	if own.isPrimary() && !other.isPrimary() {
		return fmt.Errorf("primaryNetwork: is empty, but %s still makes a network of underlay the primary one of pods; delete this file when another network plugin is installed", path)
	}
	if err != nil {
		return err
	}
	return writeOwn(dir, own, other)
}

// writeOwn writes ownFile for the primary network of pods; own is the old content. It returns an error if container runtimes use another file,
// unless that is the one of Multus.
func writeOwn(dir string, own, first conflist) error {
	multus := hasMultus(dir)
	if err := chain(own, first, multus).write(filepath.Join(dir, ownFile)); err != nil {
		return err
	}
	files, err := confFiles(dir)
	if err == nil && !multus && len(files) > 0 && filepath.Base(files[0]) < ownFile {
		err = fmt.Errorf("%s: container runtimes use only the first file, which is this one instead of %s; rename it, so that it sorts after that", files[0], ownFile)
	}
	return err
}

// isPrimary reports whether the first plugin is one of underlay.
func (c conflist) isPrimary() bool {
	return len(c.plugins) > 0 && strings.HasPrefix(typeOf(c.plugins[0]), "underlay-")
}

// disable makes new pods independent of the agent: ADD attaches no secondary networks, and DEL still detaches them. Pods get the pool of
// the network, whatever their annotation says. With replace, the network of another project becomes the primary one, if there is one.
func disable(dir string, replace bool) error {
	path := filepath.Join(dir, ownFile)
	own, err := readConflist(path)
	i := own.indexNetworks()
	if errors.Is(err, fs.ErrNotExist) || err == nil && i < 0 { // RemoveConf was called before
		return nil
	}
	if err != nil {
		return err
	}
	first := own
	first.plugins = own.plugins[:i]
	if other, err := otherNetwork(dir); err == nil && replace {
		first = other
	}
	c := chain(own, first, true)
	for i, p := range c.plugins {
		if c.plugins[i], err = withoutPoolAnnotation(p); err != nil {
			return fmt.Errorf("%s: plugins[%d]: %w", path, i, err)
		}
	}
	return c.write(path)
}

// withoutPoolAnnotation removes the key ipam.poolAnnotation, for which a plugin needs the agent.
func withoutPoolAnnotation(plugin json.RawMessage) (json.RawMessage, error) {
	var conf map[string]any
	if err := json.Unmarshal(plugin, &conf); err != nil {
		return nil, err
	}
	ipam, _ := conf["ipam"].(map[string]any)
	if _, found := ipam["poolAnnotation"]; !found {
		return plugin, nil
	}
	delete(ipam, "poolAnnotation")
	return json.Marshal(conf)
}

// Disable makes new pods independent of the agent and, if there is another network, of those of underlay.
func Disable(dir string) error { return disable(dir, true) }

// RemoveConf removes the plugin underlay-networks from all files, since users may have added it to that of a network plugin. Then no DEL
// detaches pods any more. Beside Multus, ownFile stays: Multus uses the file that was the first one when it started.
func RemoveConf(dir string) error {
	if !hasMultus(dir) {
		if err := os.Remove(filepath.Join(dir, ownFile)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	files, err := confFiles(dir)
	for _, path := range files {
		c, readErr := readConflist(path)
		if i := c.indexNetworks(); readErr == nil && i >= 0 {
			c.plugins = slices.Delete(c.plugins, i, i+1)
			err = errors.Join(err, c.write(path))
		}
	}
	return err
}
