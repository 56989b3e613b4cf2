package guest

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"strconv"
	"strings"
)

const (
	module       = "github.com/underlay-cni/underlay"
	testutilPath = module + "/pkg/testutil"
)

// programs are the packages through which tests get the programs that they run.
var programs = []string{module + "/e2e/binaries", module + "/e2e/e2etest"}

// inGuest is testutil.GuestEnv, which marks tests in the guest. This package cannot
// import testutil.
const inGuest = "UNDERLAY_GUEST=1"

// Package is a directory with tests for the guest.
type Package struct {
	// Dir is its path from the root, with slashes.
	Dir string
	// Tests are the names of the tests for the guest, sorted.
	Tests []string
	// Iptables are the tests that need legacy iptables.
	Iptables []string
	// Programs is set if the tests run programs of e2e/binaries.
	Programs bool
}

// Find returns the packages below root with tests for the guest, sorted.
func Find(root string) ([]Package, error) {
	var found []Package
	err := filepath.WalkDir(root, func(dir string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.IsDir() {
			return err
		}
		if name := entry.Name(); dir != root && (name == "testdata" || strings.HasPrefix(name, ".") || strings.HasPrefix(name, "_")) {
			return fs.SkipDir
		}
		p, err := FindIn(root, dir)
		if err == nil && len(p.Tests) > 0 {
			found = append(found, p)
		}
		return err
	})
	return found, err
}

// FindIn is Find for one directory. A test is for the guest if it calls testutil.Require,
// or if it refers to a function, method or variable in its package that does. Only names
// are compared, so a test may be found that never calls Require; it then runs on both
// kernels. A call that belongs to no test is an error.
func FindIn(root, dir string) (Package, error) {
	place, err := filepath.Rel(root, dir)
	if err != nil {
		return Package{}, err
	}
	p := Package{Dir: filepath.ToSlash(place)}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return Package{}, err
	}
	names := &names{named: make(map[string]*node)}
	for _, entry := range entries {
		if entry.IsDir() || path.Ext(entry.Name()) != ".go" {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), filepath.Join(dir, entry.Name()), nil, parser.SkipObjectResolution)
		if err != nil {
			return Package{}, err
		}
		isTest := strings.HasSuffix(entry.Name(), "_test.go")
		as, err := imported(file, testutilPath)
		switch {
		case err != nil:
			return Package{}, fmt.Errorf("%s/%s: %w", p.Dir, entry.Name(), err)
		case !isTest:
			n := &node{uses: make(map[string]bool)}
			if n.look(file, as); n.need || n.lack {
				return Package{}, fmt.Errorf("%s/%s calls testutil.Require: only tests may, since only they are looked through", p.Dir, entry.Name())
			}
			continue
		}
		for _, importPath := range programs {
			if as, err := imported(file, importPath); err != nil || as != "" {
				p.Programs = true
			}
		}
		for _, decl := range file.Decls {
			names.add(decl, as)
		}
	}
	p.Tests, p.Iptables, err = names.tests()
	if err != nil {
		return Package{}, fmt.Errorf("%s: %w", p.Dir, err)
	}
	return p, nil
}

// imported returns the name under which a file imports a package, or "".
func imported(file *ast.File, importPath string) (string, error) {
	for _, spec := range file.Imports {
		if unquoted, err := strconv.Unquote(spec.Path.Value); err != nil || unquoted != importPath {
			continue
		}
		switch {
		case spec.Name == nil:
			return path.Base(importPath), nil
		case spec.Name.Name == "." || spec.Name.Name == "_":
			return "", fmt.Errorf("%s is imported as %q: its calls cannot be found", importPath, spec.Name.Name)
		}
		return spec.Name.Name, nil
	}
	return "", nil
}
