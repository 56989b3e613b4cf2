package repo

import (
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// debian builds the package from a directory of programs and returns its path.
func debian(t *testing.T, bin string) string {
	t.Helper()
	s := newSandbox(t)
	s.bin = bin
	s.mustMake(t, "deb", "VERSION=1.2.3+4.gabcdef")
	found, err := filepath.Glob(filepath.Join(s.destdir, "*.deb"))
	if err != nil || len(found) != 1 || !strings.HasPrefix(filepath.Base(found[0]), "underlay_1.2.3+4.gabcdef_") {
		t.Fatalf("make deb left %v, %v", found, err)
	}
	return found[0]
}

// mustRun returns the output of a program.
func mustRun(t *testing.T, argv ...string) string {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), argv[0], argv[1:]...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v\n%s", strings.Join(argv, " "), err, out)
	}
	return string(out)
}

// The version is the same in a checkout of another user, which git refuses to read.
func TestDebVersion(t *testing.T) {
	version := func(env string) string {
		cmd := exec.Command("make", "--silent", "--eval=version:; @echo '$(VERSION)'", "version")
		cmd.Dir, cmd.Env = rootDir(t), []string{"PATH=" + os.Getenv("PATH"), env}
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("%v\n%s", err, out)
		}
		return string(out)
	}
	if own, other := version("OWNER=me"), version("GIT_TEST_ASSUME_DIFFERENT_OWNER=1"); own != other {
		t.Errorf("the version is %s, and in a checkout of another user %s", own, other)
	}
}

// The package contains the files that its documents link to.
func TestDebLinks(t *testing.T) {
	into := t.TempDir()
	mustRun(t, "dpkg-deb", "--extract", debian(t, programs(t)), into)
	seen := 0
	err := filepath.WalkDir(into, func(path string, _ fs.DirEntry, err error) error {
		if err != nil || filepath.Ext(path) != ".md" {
			return err
		}
		text, err := os.ReadFile(path)
		prose := regexp.MustCompile("`[^`\n]+`").ReplaceAllString(string(text), "code") // a regular expression may look like a link
		for _, link := range regexp.MustCompile(`\]\(([^)#\s]+)`).FindAllStringSubmatch(prose, -1) {
			if strings.Contains(link[1], "://") {
				continue
			}
			seen++
			if _, err := os.Stat(filepath.Join(filepath.Dir(path), link[1])); err != nil {
				t.Errorf("%s: %v", strings.TrimPrefix(path, into), err)
			}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	atLeast(t, "links", seen, 10)
}

// TestDebContents checks the files of the package, their owners and their permissions.
func TestDebContents(t *testing.T) {
	deb := debian(t, programs(t))
	programs := map[string]string{}
	documents, size := 0, 0
	for line := range strings.Lines(mustRun(t, "dpkg-deb", "--contents", deb)) {
		fields := strings.Fields(line)
		bytes, err := strconv.Atoi(fields[2])
		if err != nil {
			t.Fatal(err)
		}
		size += bytes
		mode, owner, path := fields[0], fields[1], strings.TrimPrefix(fields[5], ".")
		if owner != "root/root" {
			t.Errorf("%s is %s's", path, owner)
		}
		switch folder := mode[0] == 'd'; {
		case folder && mode != "drwxr-xr-x":
			t.Errorf("%s has mode %s", path, mode)
		case folder:
		case strings.HasPrefix(path, "/usr/share/doc/underlay/"):
			if documents++; mode != "-rw-r--r--" {
				t.Errorf("%s has mode %s", path, mode)
			}
		default:
			programs[path] = mode
		}
	}
	const program, file = "-rwxr-xr-x", "-rw-r--r--"
	want := map[string]string{
		"/usr/lib/cni/underlay": program, "/usr/lib/cni/underlay-macvlan": program, "/usr/lib/cni/underlay-ipvlan": program,
		"/usr/lib/cni/underlay-hostgw": program, "/usr/lib/cni/underlay-vxlan": program,
		"/usr/bin/underlayctl": program, "/usr/sbin/underlayd": program,
		"/usr/lib/systemd/system/underlayd.service": file, "/usr/lib/systemd/network/05-underlay.network": file,
	}
	if diff := cmp.Diff(want, programs); diff != "" {
		t.Errorf("besides documents (-want +got):\n%s", diff)
	}
	atLeast(t, "documents", documents, 25)
	if got := strings.TrimSpace(mustRun(t, "dpkg-deb", "--field", deb, "Installed-Size")); got != strconv.Itoa(size/1024) {
		t.Errorf("Installed-Size is %s, and the files have %d bytes", got, size)
	}
	machine := strings.TrimSpace(mustRun(t, "dpkg", "--print-architecture"))
	arm := t.TempDir()
	if err := os.CopyFS(arm, os.DirFS(armPlugins(t))); err != nil {
		t.Fatal(err)
	}
	for _, program := range []string{"underlayctl", "underlayd"} { // any program for arm64 is sufficient
		if err := os.Link(filepath.Join(arm, "underlay"), filepath.Join(arm, program)); err != nil {
			t.Fatal(err)
		}
	}
	for want, deb := range map[string]string{machine: deb, "arm64": debian(t, arm)} {
		got := strings.TrimSpace(mustRun(t, "dpkg-deb", "--field", deb, "Architecture"))
		if got != want || !strings.HasSuffix(deb, "_"+want+".deb") {
			t.Errorf("%s is for %s, and its programs for %s", deb, got, want)
		}
	}
}

// TestDebLife: the package can be installed next to the reference plugins. Its own
// samples work, and purge keeps the directory of the datastore.
func TestDebLife(t *testing.T) {
	deb := debian(t, programs(t))
	root := t.TempDir()
	dpkg := func(args ...string) string {
		t.Helper()
		// The maintainer scripts run outside, because the empty root has no shell.
		return mustRun(t, append([]string{"dpkg", "--root=" + root, "--force-script-chrootless"}, args...)...)
	}
	for _, dir := range []string{"var/lib/dpkg/info", "var/lib/dpkg/updates", "usr/lib/cni", "var/lib/underlay"} {
		if err := os.MkdirAll(filepath.Join(root, dir), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.WriteFile(filepath.Join(root, "var/lib/dpkg/status"), nil, 0o644); err != nil {
		t.Fatal(err)
	}
	reference := filepath.Join(root, "usr/lib/cni/macvlan")
	if err := os.WriteFile(reference, []byte(foreign), 0o755); err != nil {
		t.Fatal(err)
	}
	dpkg("--install", deb)
	if text, err := os.ReadFile(reference); err != nil || string(text) != foreign {
		t.Errorf("macvlan of the reference: %.40q, %v", text, err)
	}
	unit, err := os.ReadFile(filepath.Join(root, "usr/lib/systemd/system/underlayd.service"))
	if err != nil || !strings.HasPrefix(string(unit), "[Unit]\n") || !strings.Contains(string(unit), "\nExecStart=/usr/sbin/underlayd\n") {
		t.Errorf("the unit is %v\n%s", err, unit)
	}
	if wants, _ := filepath.Glob(filepath.Join(root, "etc/systemd/system/*/underlayd.service")); len(wants) > 0 {
		t.Errorf("the package enables the agent: %v", wants)
	}
	dpkg("--verify", "underlay")
	licenses := mustRun(t, "zcat", filepath.Join(root, "usr/share/doc/underlay/THIRD-PARTY-LICENSES.gz"))
	for _, holder := range []string{"Copyright 2009 The Go Authors", "Copyright (c) 2013 Ben Johnson", "CoreOS Project"} { // Go, bbolt, and a NOTICE
		if !strings.Contains(licenses, holder) {
			t.Errorf("THIRD-PARTY-LICENSES.gz lacks %q", holder)
		}
	}

	plugins := filepath.Join(root, "usr/lib/cni")
	attachWith(t, plugins, filepath.Join(root, "usr/share/doc/underlay/examples"))
	wantType(t, filepath.Join(root, "usr/bin/underlayctl"), plugins, "macvlan", "underlay-macvlan")

	local := filepath.Join(root, "usr/local/sbin/underlayd")
	if err := errors.Join(os.MkdirAll(filepath.Dir(local), 0o755), os.WriteFile(local, nil, 0o755)); err != nil {
		t.Fatal(err)
	}
	if said := dpkg("--install", deb); !strings.Contains(said, local+" of make install") { // as an upgrade does
		t.Errorf("the upgrade does not mention the program of make install: %s", said)
	}
	if err := os.RemoveAll(filepath.Join(root, "usr/local")); err != nil {
		t.Fatal(err)
	}
	dpkg("--remove", "underlay")
	if said := dpkg("--purge", "underlay"); !strings.Contains(said, "left "+root+"/var/lib/underlay") {
		t.Errorf("purge does not mention the directory: %s", said)
	}
	left := map[string]bool{}
	err = filepath.WalkDir(root, func(path string, entry os.DirEntry, err error) error {
		if err == nil && !strings.HasPrefix(path, filepath.Join(root, "var/lib/dpkg")) && !strings.HasPrefix(path, filepath.Join(root, "var/log")) {
			if entries, _ := os.ReadDir(path); len(entries) == 0 {
				left[strings.TrimPrefix(path, root)] = true
			}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(map[string]bool{"/usr/lib/cni/macvlan": true, "/var/lib/underlay": true}, left); diff != "" {
		t.Errorf("left behind (-want +got):\n%s", diff)
	}
}

// attachWith attaches, checks and detaches a container with the installed plugins, for
// each kind of link that every kernel supports.
func attachWith(t *testing.T, plugins, samples string) {
	t.Helper()
	h, err := lab.Test(t).AddHost(t.Context(), "h1", netip.MustParsePrefix("192.0.2.1/24"))
	if err != nil {
		t.Fatal(err)
	}
	for i, sample := range []string{"macvlan/bridge.conflist", "hostgw/bridge.conflist", "vxlan/segment.conflist"} {
		conf, err := os.ReadFile(filepath.Join(samples, sample))
		if err != nil {
			t.Fatal(err)
		}
		c, err := h.AddContainer(t.Context(), fmt.Sprint("c", i))
		if err != nil {
			t.Fatal(err)
		}
		cni := h.CNI(plugins)
		result, err := cni.Add(t.Context(), string(conf), c.Runtime())
		if err != nil {
			t.Errorf("ADD by %s: %v", sample, err)
			continue
		}
		if len(result.IPs) == 0 {
			t.Errorf("ADD by %s: no address", sample)
		}
		if err := cni.Check(t.Context(), string(conf), c.Runtime()); err != nil {
			t.Errorf("CHECK by %s: %v", sample, err)
		}
		if err := cni.Del(t.Context(), string(conf), c.Runtime()); err != nil {
			t.Errorf("DEL by %s: %v", sample, err)
		}
	}
}
