package agent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/agent/cniconf"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/event"
	"github.com/underlay-cni/underlay/pkg/attachment"
)

const (
	// cleanInterval is how often Clean checks whether pods are still attached.
	cleanInterval = 5 * time.Second
	// ipamPlugin is the plugin that Clean removes last.
	ipamPlugin = "underlay"
)

// Clean removes everything of underlay from a node of a Kubernetes cluster on which no agent runs any more: configuration, links, files
// and plugins. First it waits until no pod is attached, since the DEL of a pod needs them.
func Clean(ctx context.Context, c config.Config, log *slog.Logger) error {
	errs := event.ErrorLog{Log: log}
	for {
		err := tryClean(ctx, c, log)
		if err == nil {
			log.Info("removed underlay from this node")
			return nil
		}
		errs.Warn("underlay is not removed yet", err)
		select {
		case <-ctx.Done():
			return err
		case <-time.After(cleanInterval):
		}
	}
}

// IsClean reports whether Clean has finished.
func IsClean(c config.Config) bool {
	_, err := os.Stat(filepath.Join(c.CNIBinDir, ipamPlugin))
	return errors.Is(err, fs.ErrNotExist)
}

func tryClean(ctx context.Context, c config.Config, log *slog.Logger) error {
	unlock, err := lock(c.RunDir)
	if errors.Is(err, errAlreadyRunning) {
		return fmt.Errorf("%w; delete the DaemonSet underlayd first", err)
	}
	if err != nil {
		return err
	}
	defer unlock()
	if err := cniconf.Disable(c.CNIConfDir); err != nil {
		return err
	}
	l := client.New(c.RunDir, c.DataDir)
	if l.Exists() {
		if err := checkDetached(ctx, l); err != nil {
			return err
		}
	}
	if err := checkPodsDetached(filepath.Join(c.DataDir, "pods")); err != nil {
		return err
	}
	if err := removeLocked(ctx, c, log); err != nil {
		return err
	}
	if err := cniconf.RemoveConf(c.CNIConfDir); err != nil {
		return err
	}
	plugins, err := filepath.Glob(filepath.Join(c.CNIBinDir, "underlay-*"))
	if err != nil {
		return err
	}
	if _, err := os.Stat(filepath.Join(filepath.Dir(c.RunDir), "crio")); err == nil {
		// CRI-O ends a pod with the configuration of its ADD, which names this plugin.
		plugins = slices.DeleteFunc(plugins, func(path string) bool { return filepath.Base(path) == cniconf.PluginType })
	}
	for _, path := range append(plugins, c.RunDir, c.RunDir+".lock", c.DataDir, filepath.Dir(client.AuditLog(c.DataDir)), filepath.Join(c.CNIBinDir, ipamPlugin)) {
		if err := os.RemoveAll(path); err != nil && !errors.Is(err, unix.EBUSY) { // a mount point stays, empty
			return err
		}
	}
	return nil
}

// checkDetached returns an error if the ledger has attachments, after releasing those of containers that ended without a DEL.
func checkDetached(ctx context.Context, l *client.Client) error {
	report, err := l.CollectLeaks(ctx, "")
	if err != nil {
		return err
	}
	for _, r := range report.Released {
		if err := attachment.ReleaseShared(ctx, l.Ledger, r); err != nil {
			return err
		}
	}
	all, err := attachments(ctx, l)
	if err == nil && len(all) > 0 {
		err = fmt.Errorf("%d interfaces of pods are attached, such as that of %s; the removal goes on when these pods have ended", len(all), cmp.Or(all[0].Owner, all[0].Attachment.ContainerID))
	}
	return err
}

// checkPodsDetached returns an error if the plugin underlay-networks keeps a file in dir for the DEL of a pod that exists. The ledger
// does not do for that: it may have been created again since.
func checkPodsDetached(dir string) error {
	files, err := filepath.Glob(filepath.Join(dir, "*.json"))
	for _, path := range files {
		var p struct{ Pod, Netns string }
		text, err := os.ReadFile(path)
		if errors.Is(err, fs.ErrNotExist) {
			continue // deleted meanwhile
		}
		if err = cmp.Or(err, json.Unmarshal(text, &p)); err != nil {
			return fmt.Errorf("%s: %w", path, err)
		}
		if _, err := os.Stat(p.Netns); err == nil {
			return fmt.Errorf("pod %s is attached to networks; the removal goes on when the pod has ended", p.Pod)
		}
	}
	return err
}
