package enforcer

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/fileutil"
)

// checkInterval is how often a folder is checked for changes. A check takes less than 0.1 ms. inotify would need watches on the folders above while
// the folder is missing, and fails when the user has used up its limits.
const checkInterval = 250 * time.Millisecond

// folder reads the files of a folder.
type folder struct {
	FilesConfig
	// lastValid is the last valid version of each file, by name.
	lastValid map[string]string
}

func newFolder(c FilesConfig) *folder {
	f := &folder{FilesConfig: c}
	if text, err := os.ReadFile(c.StateFile); err == nil && json.Unmarshal(text, &f.lastValid) != nil {
		f.lastValid = nil // damaged: the files are read without it
	}
	return f
}

var (
	manifestName = regexp.MustCompile(`(?i)\.(ya?ml|json)$`)
	// backupName matches the files that editors, package managers and people put aside: .db.yaml.swp, db.yaml~, db.yaml.off.
	backupName = regexp.MustCompile(`(?i)^\.|\.(ya?ml|json)\W`)
)

// names returns the names of the manifests, and of the other files and folders that are no backups.
func (f *folder) names() (names, others []string, err error) {
	entries, err := os.ReadDir(f.Dir)
	if os.IsNotExist(err) {
		return nil, nil, nil
	}
	for _, e := range entries {
		switch name := e.Name(); {
		case manifestName.MatchString(name) && !strings.HasPrefix(name, "."):
			names = append(names, name)
		case !backupName.MatchString(name):
			others = append(others, name)
		}
	}
	return names, others, err
}

// fingerprint changes with each of the files.
func (f *folder) fingerprint() string {
	names, others, err := f.names()
	text := fmt.Append(nil, err, others)
	for _, name := range names {
		var s unix.Stat_t
		err := unix.Stat(filepath.Join(f.Dir, name), &s)
		text = fmt.Append(text, "\n", name, err, s.Ino, s.Size, s.Mtim, s.Ctim)
	}
	return string(text)
}

// follow calls changed after each change since the known fingerprint, when the files have been unchanged for an interval: a program may
// still write to one.
func (f *folder) follow(ctx context.Context, known string, changed func()) {
	for last := known; ; {
		select {
		case <-ctx.Done():
			return
		case <-time.After(checkInterval):
		}
		now := f.fingerprint()
		if now == last && now != known {
			known = now
			changed()
		}
		last = now
	}
}

// contents are the policies of a folder, and the problems of its files.
type contents struct {
	policies []policy.Object
	state.Status
}

// read returns the policies of all files. If the folder cannot be read, it returns the last valid versions.
func (f *folder) read() (out contents) {
	const invalid, until = "InvalidPolicy", "until this is corrected, "
	valid := make(map[string]string)
	names, others, err := f.names()
	if err != nil {
		out.Problem(invalid, err.Error(), until+"the last valid versions of all files apply")
		for _, name := range slices.Sorted(maps.Keys(f.lastValid)) {
			found, _ := parse([]byte(f.lastValid[name]))
			for _, m := range found {
				out.policies = append(out.policies, m.policy)
			}
		}
		return out
	}
	for _, name := range others {
		out.Problem("PolicyNotRead", filepath.Join(f.Dir, name)+": is not read",
			fmt.Sprintf("policies have to be in files of %s whose names end in .yaml, .yml or .json", f.Dir))
	}
	files := make(map[string]string) // by policy
	for _, name := range names {
		path := filepath.Join(f.Dir, name)
		text, err := os.ReadFile(path)
		var found []manifest
		if err == nil {
			found, err = parse(text)
		}
		if err != nil {
			last, ok := f.lastValid[name]
			if !ok {
				out.Problem(invalid, fmt.Sprintf("%s: %v", path, err), until+"no policy of the file applies")
				continue
			}
			out.Problem(invalid, fmt.Sprintf("%s: %v", path, err), until+"the last valid version of the file applies")
			text = []byte(last)
			found, _ = parse(text)
		}
		valid[name] = string(text)
		for _, m := range found {
			id, at := policy.NameOf(m.policy), fmt.Sprintf("%s: document %d: ", path, m.document)
			if m.problem != nil {
				out.Problem(invalid, at+m.problem.Error(), until+"the containers that policy "+id+" selects have no connections")
			}
			if direction := ignoredRules(m.policy); direction != "" {
				out.Problem(invalid, fmt.Sprintf("%sthe %s rules of policy %s have no effect", at, direction, id),
					fmt.Sprintf("add %s to spec.policyTypes", direction))
			}
			if other, ok := files[id]; ok {
				out.Problem(invalid, fmt.Sprintf("%spolicy %s is also in %s", at, id, other), "what either allows is allowed, so delete or rename one")
			}
			files[id] = path
			out.policies = append(out.policies, m.policy)
		}
	}
	if !maps.Equal(valid, f.lastValid) {
		f.lastValid = valid
		if err := f.save(); err != nil {
			out.Problem("PoliciesNotSaved", "the valid versions of network policies are not saved for a restart of the agent: "+err.Error(),
				"correct that, and restart the agent")
		}
	}
	return out
}

func (f *folder) save() error {
	text, err := json.Marshal(f.lastValid)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(f.StateFile), 0o755); err != nil {
		return err
	}
	return fileutil.WriteFile(f.StateFile, text, 0o600)
}
