package agent

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/underlay-cni/underlay/pkg/fileutil"
)

// imagePlugins is the folder of the plugins in the container image.
const imagePlugins = "/plugins"

// installedName returns the name under which a plugin of the image is installed. It begins with "underlay", so that it replaces no plugin of
// others. containerd needs the plugin loopback, which keeps its name.
func installedName(plugin string) string {
	if plugin == "loopback" || strings.HasPrefix(plugin, "underlay") {
		return plugin
	}
	return "underlay-" + plugin
}

// Install copies the plugins of the container image to a folder.
func Install(dir string) error { return installPlugins(imagePlugins, dir) }

// installPlugins copies the plugins of a folder into one where the container runtime looks for them, and may call them at the same time. It does not
// replace a plugin loopback, and that stays when underlay is removed.
func installPlugins(from, to string) error {
	files, err := os.ReadDir(from)
	if err != nil {
		return err
	}
	for _, f := range files {
		path := filepath.Join(to, installedName(f.Name()))
		if f.Name() == "loopback" {
			if _, err := os.Lstat(path); err == nil { // on k3s, it is a link to a folder that this container does not have
				continue
			}
		}
		text, err := os.ReadFile(filepath.Join(from, f.Name()))
		if err != nil {
			return err
		}
		if have, err := os.ReadFile(path); err == nil && bytes.Equal(have, text) {
			continue // so that the agent starts although the disk is full
		}
		if err := fileutil.WriteFile(path, text, 0o755); err != nil {
			return err
		}
	}
	return nil
}

// checkInterval is how often an installation is checked.
const checkInterval = 5 * time.Second

// installation ends the agent when its plugins, or folders that its container has mounted, were deleted on the host. The kubelet then
// starts a new container, which has the present folders, and installs the plugins again.
type installation struct {
	from, to string // as in installPlugins
	mounted  []string
}

func (i installation) watch(ctx context.Context, ready func()) error {
	ready()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(checkInterval):
		}
		if err := i.check(); err != nil {
			return err
		}
	}
}

func (i installation) check() error {
	for _, folder := range i.mounted {
		dir, err := os.Open(folder)
		if err != nil {
			continue
		}
		// Not the link count, which overlayfs keeps at 1.
		path, _ := os.Readlink(fmt.Sprintf("/proc/self/fd/%d", dir.Fd()))
		dir.Close()
		if strings.HasSuffix(path, " (deleted)") {
			return fmt.Errorf("the folder %s was deleted on the host; a new container of the agent creates it again", folder)
		}
	}
	files, err := os.ReadDir(i.from)
	for _, f := range files {
		path := filepath.Join(i.to, installedName(f.Name()))
		if _, err := os.Lstat(path); errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("the plugin %s was deleted on the host; a new container of the agent installs it again", path)
		}
	}
	return err
}
