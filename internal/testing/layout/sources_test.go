package layout

import (
	"go/ast"
	"go/build"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestRootHoldsOnlyThePublicAPI(t *testing.T) {
	pkg, err := build.ImportDir(root, 0)
	require.NoError(t, err)
	require.ElementsMatch(t, strings.Fields(`doc.go persistence.go groupcommit.go recovery.go fence.go deadline.go options.go
		loop.go partition.go snapshot.go state.go query.go health.go trace.go errors.go
		ownership.go takeover.go hooks.go`),
		pkg.GoFiles, "new machinery belongs in an internal package")
}

func TestPackageFlowHoldsOnlyThePublicAPI(t *testing.T) {
	pkg, err := build.ImportDir(filepath.Join(root, "flow"), 0)
	require.NoError(t, err)
	require.ElementsMatch(t, strings.Fields(`doc.go spec.go flow.go key.go errorpolicy.go codec.go collections.go query.go
		stats.go transform.go view.go testdriver.go`), pkg.GoFiles, "new machinery belongs in an internal package")
}

func TestPackageStreamHoldsOnlyThePublicAPI(t *testing.T) {
	pkg, err := build.ImportDir(filepath.Join(root, "stream"), 0)
	require.NoError(t, err)
	require.ElementsMatch(t, strings.Fields(`
		asof.go calls.go copartition.go description.go doc.go fold.go health.go job.go join.go keyed.go maptable.go
		member.go options.go outerjoin.go output.go serve.go source.go stream.go table.go testdriver.go
		top.go total.go untyped.go updating.go window.go`), pkg.GoFiles, "new machinery belongs in an internal package")
}

// parse returns a package's files without its tests.
func parse(t *testing.T, positions *token.FileSet, pkg *build.Package) (files []*ast.File) {
	t.Helper()
	for _, name := range pkg.GoFiles {
		file, err := parser.ParseFile(positions, filepath.Join(pkg.Dir, name), nil, parser.SkipObjectResolution)
		require.NoError(t, err)
		files = append(files, file)
	}
	return files
}

// A function variable that another package sets would be a dependency that the imports do not show.
func TestNoPackageIsWiredAtStartup(t *testing.T) {
	positions := token.NewFileSet()
	var files []*ast.File
	for _, pkg := range library(t) {
		files = append(files, parse(t, positions, pkg)...)
	}

	for _, name := range startupWiring(files) {
		t.Errorf("%s: %s: the library has no init and no function variable without a value; pass a typed value instead",
			positions.Position(name.Pos()), name)
	}
}

func TestStartupWiringIsFound(t *testing.T) {
	file, err := parser.ParseFile(token.NewFileSet(), "", `package p
		type Hook func()
		var literal func()
		var named Hook
		var set Hook = func() {}
		var number int
		func init() {}
		func (Hook) init() { var local func() }`, 0)
	require.NoError(t, err)

	var names []string
	for _, name := range startupWiring([]*ast.File{file}) {
		names = append(names, name.Name)
	}
	require.ElementsMatch(t, []string{"literal", "named", "init"}, names)
}

// startupWiring returns the init functions, and the package-level function variables without a value.
// It knows the named function types that the files declare.
func startupWiring(files []*ast.File) (names []*ast.Ident) {
	functionTypes := make(map[string]bool) // by package.Name
	unset := make(map[string][]*ast.Ident) // by the package.Name of their type
	for _, file := range files {
		qualify := func(typ ast.Expr) string {
			name, _, _ := strings.Cut(types.ExprString(typ), "[") // without type arguments
			if strings.Contains(name, ".") {
				return name
			}
			return file.Name.Name + "." + name
		}

		ast.Inspect(file, func(node ast.Node) bool {
			switch node := node.(type) {
			case *ast.File, *ast.GenDecl:
				return true
			case *ast.FuncDecl:
				if node.Recv == nil && node.Name.Name == "init" {
					names = append(names, node.Name)
				}
			case *ast.TypeSpec:
				if _, ok := node.Type.(*ast.FuncType); ok {
					functionTypes[qualify(node.Name)] = true
				}
			case *ast.ValueSpec:
				if node.Type == nil || len(node.Values) > 0 {
					break
				}
				if _, ok := node.Type.(*ast.FuncType); ok {
					names = append(names, node.Names...)
				} else {
					typ := qualify(node.Type)
					unset[typ] = append(unset[typ], node.Names...)
				}
			}
			return false
		})
	}

	for typ := range functionTypes {
		names = append(names, unset[typ]...)
	}
	return names
}

// The same calls must always give the same results, so that a seed reproduces a schedule.
func TestTheSchedulerHasNoConcurrencyAndNoClock(t *testing.T) {
	for _, dir := range []string{"internal/engine/scheduler", "internal/engine/keystate"} {
		pkg, err := build.ImportDir(filepath.Join(root, dir), 0)
		require.NoError(t, err)
		for _, path := range []string{"sync", "sync/atomic", "github.com/kafkafence/persistence/internal/base/wait"} {
			assert.NotContains(t, pkg.Imports, path, "imported by %s", dir)
		}
		positions := token.NewFileSet()
		for _, file := range parse(t, positions, pkg) {
			for node := range ast.Preorder(file) {
				if what := nondeterminism(node); what != "" {
					t.Errorf("%s: uses %s; leave that to the caller", positions.Position(node.Pos()), what)
				}
			}
		}
	}
}

// clockUse matches what reads a clock or waits for one, including the call.MachineClock of a call.Env.
var clockUse = regexp.MustCompile(`\.Now$|[eE]nv\.Clock$|^time\.(Since|Until|Sleep|After|Tick|New)|^context\.With(Timeout|Deadline)`)

// nondeterminism returns what makes a node depend on the scheduler or the time, or "".
func nondeterminism(node ast.Node) string {
	switch node := node.(type) {
	case *ast.GoStmt:
		return "a goroutine"
	case *ast.ChanType, *ast.SendStmt, *ast.SelectStmt:
		return "a channel"
	case *ast.UnaryExpr:
		if node.Op == token.ARROW {
			return "a channel"
		}
	case *ast.SelectorExpr:
		if clockUse.MatchString(types.ExprString(node)) {
			return "a clock"
		}
	}
	return ""
}
