package targets

import (
	"bytes"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"io/fs"
	"os"
	"path"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// This file finds the tests of all modules in the source.

// A test is a function that go test runs. Its paths are relative to the repository's root.
type test struct {
	name   string
	module string
	file   string
	source []byte          // of the file
	marks  map[string]bool // the functions of package tier that it calls
	flag   string          // that it passes to tier.OptIn
}

// isIn reports whether a package pattern matches the test's package. As for the go command, "..." ends at a nested module,
// and at a directory whose name begins with an underscore.
func (t test) isIn(pattern string) bool {
	dir := path.Dir(t.file)
	if path.Base(pattern) != "..." {
		return dir == pattern
	}
	top := path.Dir(pattern)
	isIgnored := strings.Contains("/"+t.file, "/_")
	return isWithin(dir, top) && isWithin(top, t.module) && !isIgnored
}

func isWithin(dir, top string) bool {
	return top == "." || dir == top || strings.HasPrefix(dir, top+"/")
}

func (t test) open(string) (io.ReadCloser, error) {
	return io.NopCloser(bytes.NewReader(t.source)), nil
}

var testName = regexp.MustCompile(`^(Test|Fuzz|Example)`)

func findTests(t *testing.T) (tests []test) {
	files := os.DirFS(root)
	hasNightlyHelper := make(map[string]bool) // by directory
	for _, file := range testFiles(t, files) {
		source, err := fs.ReadFile(files, file)
		require.NoError(t, err)
		syntax, err := parser.ParseFile(token.NewFileSet(), file, source, parser.SkipObjectResolution)
		require.NoError(t, err)

		for _, declaration := range syntax.Decls {
			fn, isFunction := declaration.(*ast.FuncDecl)
			if !isFunction {
				continue
			}

			found := test{name: fn.Name.Name, module: moduleOf(files, file), file: file, source: source}
			found.marks, found.flag = marksOf(fn)
			if fn.Recv == nil && testName.MatchString(found.name) {
				tests = append(tests, found)
				continue
			}

			for mark := range found.marks {
				switch mark {
				case "Long": // only -short skips such a test
				case "Nightly":
					hasNightlyHelper[path.Dir(file)] = true
				default:
					t.Errorf("%s: %s calls tier.%s, which has an effect on make targets only in the test function itself", file, found.name, mark)
				}
			}
		}
	}

	// Any test of the package may call such a helper.
	for _, test := range tests {
		if hasNightlyHelper[path.Dir(test.file)] {
			test.marks["Nightly"] = true
		}
	}
	return tests
}

func testFiles(t *testing.T, files fs.FS) (names []string) {
	require.NoError(t, fs.WalkDir(files, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		hidden := name != "." && strings.HasPrefix(entry.Name(), ".")
		if entry.IsDir() && (hidden || entry.Name() == "testdata") {
			return fs.SkipDir
		}
		if strings.HasSuffix(name, "_test.go") {
			names = append(names, name)
		}
		return nil
	}))
	return names
}

// moduleOf returns the nearest directory above a file that has a go.mod.
func moduleOf(files fs.FS, file string) string {
	dir := path.Dir(file)
	if _, err := fs.Stat(files, path.Join(dir, "go.mod")); err == nil || dir == "." {
		return dir
	}
	return moduleOf(files, dir)
}

func marksOf(fn *ast.FuncDecl) (marks map[string]bool, flag string) {
	marks = make(map[string]bool)
	for node := range ast.Preorder(fn) {
		call, isCall := node.(*ast.CallExpr)
		if !isCall {
			continue
		}
		mark, isMark := strings.CutPrefix(types.ExprString(call.Fun), "tier.")
		if !isMark {
			continue
		}

		marks[mark] = true
		if mark == "OptIn" {
			flag = strings.Trim(types.ExprString(call.Args[1]), `"`)
		}
	}
	return marks, flag
}
