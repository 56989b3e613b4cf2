// Package documents runs the commands of all Markdown files on machines of a lab. Blocks
// of kind sh run in the order of the document and must succeed. In blocks of kind
// console, each command must print the lines below it. A block that no test can run has a
// comment with the reason. Before a document runs, the test prepares the machines as the
// document assumes.
//
// TestReadmeExamples of e2e/samples runs the JSON examples of the plugins, and TestSamples the
// files in conf.
package documents

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/binaries"
)

var (
	root      string // of the repository
	ours      string // directory of our programs and cnitool
	reference string // directory of the reference plugins
)

func TestMain(m *testing.M) {
	binaries.Main(m, func(ctx context.Context, dir string) (err error) {
		if root, err = binaries.Root(); err != nil {
			return err
		}
		ours, reference = filepath.Join(dir, "ours"), filepath.Join(dir, "reference")
		err = errors.Join(
			binaries.Ours(ctx, ours),
			binaries.Reference(ctx, reference, "./plugins/main/macvlan", "./plugins/ipam/host-local"),
		)
		if err != nil {
			return err
		}
		// cnitool is in the module of the CNI library, in the version that go.mod pins.
		cnitool := exec.CommandContext(ctx, "go", "build", "-buildvcs=false", "-o", ours, "github.com/containernetworking/cni/cnitool")
		cnitool.Dir = root
		if out, err := cnitool.CombinedOutput(); err != nil {
			return fmt.Errorf("build cnitool: %w\n%s", err, out)
		}
		return nil
	})
}

// TestEveryBlockIsRun: a document without an entry in documents has no commands, or gives
// the reason why they do not run.
func TestEveryBlockIsRun(t *testing.T) {
	t.Parallel()
	var seen int
	err := filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		if err != nil || filepath.Ext(path) != ".md" {
			return err
		}
		name, _ := filepath.Rel(root, path)
		for _, b := range blocks(t, name) {
			seen++
			switch b.kind {
			case "sh", "console":
				if _, ok := documents[name]; !ok && b.notRun == "" {
					t.Errorf("%s:%d: no test runs the commands of this document; see e2e/documents", name, b.line)
				}
			case "json", "text":
			default:
				t.Errorf("%s:%d: a block is of kind %q, want sh, console, json or text", name, b.line, b.kind)
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if seen < 20 {
		t.Errorf("found %d blocks, want at least 20: is this the right directory?", seen)
	}
}

// TestDocuments runs each document from its first command to its last.
func TestDocuments(t *testing.T) {
	for name, doc := range documents {
		if doc.elsewhere != "" {
			continue
		}
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := newBed(t)
			if doc.prepare != nil {
				doc.prepare(b)
			}
			reached := make(map[string]bool)
			for _, block := range blocks(t, name) {
				for begin, before := range doc.before {
					if !reached[begin] && strings.HasPrefix(block.text, begin+"\n") {
						reached[begin] = true
						before(b)
					}
				}
				b.follow(name, block)
			}
			for first := range doc.before {
				if !reached[first] {
					t.Errorf("%s has no block that begins with %q", name, first)
				}
			}
			if doc.after != nil {
				doc.after(b)
			}
		})
	}
}

// TestRestore: after the guide's backup and restore of the datastore, nodes get back the
// blocks that they claimed since the backup, and new pools work.
func TestRestore(t *testing.T) {
	t.Parallel()
	const name = "conf/docs/operations/maintenance.md"
	b := newBed(t)
	b.h1.install()
	b.cluster()
	b.pods("type: HostGW")
	guide := slices.DeleteFunc(blocks(t, name), func(k block) bool { return k.section != "Backups" })
	if len(guide) != 2 {
		t.Fatalf("the guide has %d blocks about backups, want the backup and the restore", len(guide))
	}
	b.follow(name, guide[0])
	b.h1.do("ip netns add late; cnitool add pods /run/netns/late")
	before := b.h1.do("underlayctl block list --pool pods | sort")
	b.follow(name, guide[1])
	b.within("the nodes hold their blocks again", func() bool {
		now, err := b.h1.run("underlayctl block list --pool pods | sort")
		return err == nil && strings.TrimSpace(now) == before
	})
	b.within("the containers reach each other", b.meet)
}

// TestTroubleshooting: on machines with the cause of a symptom, the commands print the
// documented output and solve the problem.
func TestTroubleshooting(t *testing.T) {
	const name = "conf/docs/operations/troubleshooting.md"
	sections := make(map[string][]block)
	for _, b := range blocks(t, name) {
		if b.notRun == "" {
			sections[b.section] = append(sections[b.section], b)
		}
	}
	for section := range causes {
		if len(sections[section]) == 0 {
			t.Errorf("%s has no commands in a section %q", name, section)
		}
	}
	for section, blocks := range sections {
		t.Run(section, func(t *testing.T) {
			t.Parallel()
			cause, ok := causes[section]
			if !ok {
				t.Fatalf("no test creates this problem: add it to causes")
			}
			b := newBed(t)
			b.h1.install()
			remedied := cause(b)
			for _, block := range blocks {
				b.follow(name, block)
			}
			if remedied != nil {
				remedied()
			}
		})
	}
}

// reads matches commands that change nothing, and can be repeated until they print the
// expected output.
var reads = regexp.MustCompile(`^(underlayctl .*(list|show|status|check|trace)\b|ping |ip |nft list|curl |cnitool check)`)

// follow runs a block.
func (b *bed) follow(document string, block block) {
	b.t.Helper()
	where := fmt.Sprintf("%s:%d", document, block.line)
	switch {
	case block.notRun != "":
	case block.kind == "sh":
		if out, err := b.reader.run(b.own.Replace(block.text)); err != nil {
			b.t.Fatalf("%s: %v\n%s\nprinted:\n%s", where, err, block.text, out)
		}
	case block.kind == "console":
		for _, s := range block.steps(b.t) {
			end := time.Now().Add(time.Minute)
			for {
				out, _ := b.reader.run(b.own.Replace(s.command))
				line := missing(s.prints, out)
				if line == "" {
					break
				}
				if !reads.MatchString(s.command) || time.Now().After(end) {
					b.t.Fatalf("%s: %s\ndoes not print %q, but:\n%s", where, s.command, line, out)
				}
				time.Sleep(time.Second)
			}
		}
	}
}

var link = regexp.MustCompile(`\]\(([^)#\s]*)(#[^)]*)?\)`)

// codeSpan is text in backquotes, which has no links: a regular expression may look like one.
var codeSpan = regexp.MustCompile("`[^`\n]+`")

// TestLinks: the files and headings that documents link to exist.
func TestLinks(t *testing.T) {
	t.Parallel()
	var seen int
	err := filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		if err != nil || filepath.Ext(path) != ".md" {
			return err
		}
		data, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		for _, l := range link.FindAllStringSubmatch(codeSpan.ReplaceAllString(string(data), "code"), -1) {
			if strings.Contains(l[1], "://") {
				continue
			}
			seen++
			to := path
			if l[1] != "" {
				to = filepath.Join(filepath.Dir(path), l[1])
			}
			if _, err := os.Stat(to); err != nil {
				t.Errorf("%s links to %s, which does not exist", path, l[1])
				continue
			}
			if l[2] != "" && !slices.Contains(anchors(t, to), l[2]) {
				t.Errorf("%s links to %s, which has no heading %s", path, l[1], l[2])
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if seen < 20 {
		t.Errorf("found %d links, want at least 20: is this the right directory?", seen)
	}
}

// TestIndex: the index links to each file of conf/docs.
func TestIndex(t *testing.T) {
	t.Parallel()
	docs := os.DirFS(filepath.Join(root, "conf", "docs"))
	index, err := fs.ReadFile(docs, "README.md")
	if err != nil {
		t.Fatal(err)
	}
	err = fs.WalkDir(docs, ".", func(name string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() && name != "README.md" && !strings.Contains(string(index), "]("+name+")") {
			t.Errorf("conf/docs/README.md does not link to %s", name)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}

// anchors returns the link anchors of a document's headings.
func anchors(t *testing.T, path string) []string {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	var found []string
	for _, h := range regexp.MustCompile(`(?m)^#+ (.+)$`).FindAllStringSubmatch(string(data), -1) {
		plain := regexp.MustCompile(`[^\w -]`).ReplaceAllString(strings.ToLower(h[1]), "")
		found = append(found, "#"+strings.ReplaceAll(plain, " ", "-"))
	}
	return found
}
