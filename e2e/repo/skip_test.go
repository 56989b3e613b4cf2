package repo

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path"
	"regexp"
	"strings"
	"testing"
)

// A skipped test looks like one that passes. Tests may skip only through
// testutil.Require, if the kernel lacks a feature; then a guest runs them. testutil.RequireRoot skips nothing for root,
// who alone can run make test.
func TestSkips(t *testing.T) {
	inScript := regexp.MustCompile(`(?m)^\s*(\[[^\]]*\]\s*)*skip\b`)
	judged, scripts := 0, 0
	files(t, func(name string, text []byte) {
		switch {
		case path.Ext(name) == ".txtar":
			scripts++
			if inScript.Match(text) {
				t.Errorf("%s skips itself: let the test call testutil.Require", name)
			}
			return
		case path.Ext(name) != ".go", under(name, "pkg/testutil"), under(name, "e2e/vm/guest/testdata"):
			return
		}
		places := token.NewFileSet()
		file, err := parser.ParseFile(places, name, text, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		if !strings.HasSuffix(name, "_test.go") && !imports(file, "testing") {
			return
		}
		judged++
		ast.Inspect(file, func(n ast.Node) bool {
			call, ok := n.(*ast.SelectorExpr)
			if !ok {
				return true
			}
			switch call.Sel.Name {
			case "Skip", "Skipf", "SkipNow":
				t.Errorf("%s skips: let it call testutil.Require, or do without", places.Position(call.Pos()))
			}
			return true
		})
	})
	atLeast(t, "files of tests", judged, 40)
	atLeast(t, "scripts", scripts, 4)
}

func imports(file *ast.File, name string) bool {
	for _, spec := range file.Imports {
		if spec.Path.Value == `"`+name+`"` {
			return true
		}
	}
	return false
}
