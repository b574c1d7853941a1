package layout

import (
	"cmp"
	"errors"
	"go/ast"
	"go/token"
	"go/types"
	"path"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// writers has the package that may assign the fields of each part of graph.Step and call.Spec. An entry for a field overrides
// that of its struct.
var writers = map[string]string{
	"graph.Step":        "graph",
	"graph.Step.Build":  "program",
	"graph.OptionFacts": "stepopts",
	"graph.StreamFacts": "streams",
	"graph.EventFacts":  "eventops",
	"graph.TableFacts":  "tableops",

	// This struct is stored, so it cannot have groups.
	"definition.Step":                 "graph",
	"definition.Step.State":           "stepopts",
	"definition.Step.Collections":     "stepopts",
	"definition.Step.Revision":        "stepopts",
	"definition.Step.Partitioner":     "streams",
	"definition.Step.ComputedOutputs": "streams",
	"definition.Step.PartOf":          "tableops",
	"definition.Step.Replaces":        "tableops",
	"definition.Step.TableKeys":       "tableops",
	"definition.Step.MapTables":       "tableops",
	"definition.Step.Ranking":         "tableops",
	"definition.Step.IdleTimeout":     "assemble",
	"definition.Step.WaitsForTime":    "assemble",
	"definition.Step.AlsoFixed":       "assemble",

	"call.Spec":              "program",
	"call.Spec.Samplers":     "sampling",
	"call.Spec.DeadLettered": "jobdriver",
	"call.OperationSettings": "streams eventops tableops", // the one that has added the step
	"call.FoldPromises":      "streams eventops tableops",
	"call.StepSettings":      "program",
	"call.MemberSettings":    "member",
	"call.NeedSettings":      "member",
}

func TestEachFieldOfAStepHasOneWriter(t *testing.T) {
	packages := library(t)
	positions := token.NewFileSet()
	info := &types.Info{Uses: make(map[*ast.Ident]types.Object)}
	checked := map[string]*types.Package{}
	files := map[string][]*ast.File{}

	// Only the library's own types matter, so the errors from its missing dependencies are ignored.
	var load importerFunc
	load = func(importPath string) (*types.Package, error) {
		suffix, inModule := strings.CutPrefix(importPath, module)
		if !inModule {
			return nil, errors.ErrUnsupported
		}
		dir := path.Clean("." + suffix)
		if checked[dir] == nil {
			files[dir] = parse(t, positions, packages[dir])
			config := types.Config{Importer: load, Error: func(error) {}}
			checked[dir], _ = config.Check(importPath, positions, files[dir], info)
		}
		return checked[dir], nil
	}
	_, _ = load(module + "/stream")

	writersOf := map[types.Object]string{}
	for _, dir := range []string{"stream/internal/graph", "internal/definition", "internal/engine/call"} {
		for name, writer := range writers {
			if typeName, isInPackage := strings.CutPrefix(name, path.Base(dir)+"."); isInPackage && !strings.Contains(typeName, ".") {
				for field := range checked[dir].Scope().Lookup(typeName).Type().Underlying().(*types.Struct).Fields() {
					writersOf[field] = cmp.Or(writers[name+"."+field.Name()], writer)
				}
			}
		}
	}

	assignments := 0
	for dir := range files {
		if !strings.HasPrefix(dir, "stream") { // flows and transforms have specs of their own
			continue
		}

		// Packages deploy and member never see the graph, so each definition.Step there is a copy of their own.
		seesGraph := dir == "stream/internal/graph" || slices.Contains(packages[dir].Imports, module+"/stream/internal/graph")
		for _, file := range files[dir] {
			for _, name := range assignedNames(file) {
				field := info.Uses[name]
				if writersOf[field] == "" || (field.Pkg().Name() == "definition" && !seesGraph) {
					continue
				}
				assignments++
				if !slices.Contains(strings.Fields(writersOf[field]), path.Base(dir)) {
					t.Errorf("%s: assigns %s, which belongs to package %s; see writers", positions.Position(name.Pos()), name, writersOf[field])
				}
			}
		}
	}
	require.Greater(t, assignments, 100, "the types were not resolved")
}

type importerFunc func(importPath string) (*types.Package, error)

func (f importerFunc) Import(importPath string) (*types.Package, error) { return f(importPath) }

// assignedNames returns the f of each x.f = v, x.f[i] = v and T{f: v}. Creating an empty map decides nothing, and is left out.
func assignedNames(file *ast.File) (names []*ast.Ident) {
	for node := range ast.Preorder(file) {
		switch node := node.(type) {
		case *ast.KeyValueExpr:
			if key, ok := node.Key.(*ast.Ident); ok {
				names = append(names, key)
			}
		case *ast.AssignStmt:
			for _, target := range node.Lhs {
				if element, ok := target.(*ast.IndexExpr); ok {
					target = element.X
				}
				if selector, ok := target.(*ast.SelectorExpr); ok && !strings.HasPrefix(types.ExprString(node.Rhs[0]), "make(map[") {
					names = append(names, selector.Sel)
				}
			}
		}
	}
	return names
}
