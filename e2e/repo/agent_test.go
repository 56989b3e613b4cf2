package repo

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// agentFile is a file of the agent that is no test. folder is that of its package.
type agentFile struct {
	*ast.File
	folder, path string
}

// agentFiles parses the files of pkg/agent and pkg/cmd/underlayd.
func agentFiles(t *testing.T) (out []agentFile) {
	t.Helper()
	for _, p := range allPackages(t) {
		if !under(p.folder(), "pkg/agent") && p.folder() != "pkg/cmd/underlayd" {
			continue
		}
		paths, _ := filepath.Glob(filepath.Join("..", "..", p.folder(), "*.go")) // the pattern is valid
		for _, path := range paths {
			if strings.HasSuffix(path, "_test.go") {
				continue
			}
			f, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.SkipObjectResolution)
			if err != nil {
				t.Fatal(err)
			}
			out = append(out, agentFile{f, p.folder(), p.folder() + "/" + filepath.Base(path)})
		}
	}
	return out
}

// TestTasksAreIndependent: tasks learn from each other only through snapshots. So only package agent, which starts them,
// imports the package of a task.
func TestTasksAreIndependent(t *testing.T) {
	files, tasks := agentFiles(t), make(map[string]bool)
	for _, f := range files {
		for _, d := range f.Decls {
			if method, ok := d.(*ast.FuncDecl); ok && method.Recv != nil && method.Name.Name == "Schedule" {
				tasks[f.folder] = true
			}
		}
	}
	atLeast(t, "tasks of the agent", len(tasks), 15)
	for _, f := range files {
		for _, i := range f.Imports {
			to := strings.TrimPrefix(strings.Trim(i.Path.Value, `"`), module+"/")
			if tasks[to] && f.folder != "pkg/agent" && f.folder != "pkg/cmd/underlayd" {
				t.Errorf("%s imports the task %s: add what it needs to state.Results", f.path, to)
			}
		}
	}
}

// TestOneReader: only package state lists the attachments of the ledger and the links of the host, and follows the cache of
// the datastore. Tasks have them from a snapshot.
func TestOneReader(t *testing.T) {
	calls, inState := []string{"Attachments", "Contents", "Links", "HostState", "Subscribe", "SelectBlocks"}, 0
	for _, f := range agentFiles(t) {
		ast.Inspect(f.File, func(n ast.Node) bool {
			call, _ := n.(*ast.CallExpr)
			if call == nil {
				return true
			}
			switch method, ok := call.Fun.(*ast.SelectorExpr); {
			case !ok || !slices.Contains(calls, method.Sel.Name):
			case f.folder == "pkg/agent/state":
				inState++
			default:
				t.Errorf("%s calls %s: take it from the snapshot", f.path, method.Sel.Name)
			}
			return true
		})
	}
	atLeast(t, "reads in package state", inState, 5)
}
