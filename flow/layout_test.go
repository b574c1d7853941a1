package flow_test

import (
	"go/ast"
	"go/build"
	"go/parser"
	"go/token"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestPackageFlowHoldsOnlyThePublicAPI(t *testing.T) {
	pkg, err := build.ImportDir(".", 0)
	require.NoError(t, err)
	require.ElementsMatch(t, strings.Fields(`doc.go spec.go flow.go key.go errorpolicy.go codec.go collections.go query.go
		stats.go transform.go view.go testdriver.go deprecated.go`), pkg.GoFiles, "new machinery belongs in an internal package")
}

// packageLayers lists flow's internal packages from the bottom up. Of the packages in and below flow, each may import
// only those of lower layers.
var packageLayers = [][]string{
	{"align", "codecs", "entries", "lateness", "link", "owned", "retention", "rows", "timeorder", "watermark"},
	{"timer", "waiting"},
	{"engine", "memlog", "views"},
	{"collection", "testdriver"},
	{"chaintest"},
}

func TestInternalPackagesImportOnlyLowerLayers(t *testing.T) {
	const flowPath = "github.com/kafkafence/persistence/flow"
	dirs, err := os.ReadDir("internal")
	require.NoError(t, err)
	for _, dir := range dirs {
		name := dir.Name()
		layer := slices.IndexFunc(packageLayers, func(names []string) bool { return slices.Contains(names, name) })
		require.NotEqual(t, -1, layer, "add internal/%s to packageLayers", name)
		pkg, err := build.ImportDir(filepath.Join("internal", name), 0)
		require.NoError(t, err)
		assert.NotEmpty(t, pkg.Doc, "internal/%s needs a package comment", name)
		for _, path := range pkg.Imports {
			if strings.HasPrefix(path, flowPath) {
				assert.Contains(t, slices.Concat(packageLayers[:layer]...), strings.TrimPrefix(path, flowPath+"/internal/"), "imported by internal/%s", name)
			}
		}
	}
}

// engineLayer returns the layer of one of the engine's files, from 0 at the bottom. The engine's package comment
// describes the layers.
func engineLayer(file string) int {
	switch filePrefix(file) {
	case "driver", "flow", "query", "stepper", "testhooks", "transform":
		return 2
	case "worker":
		return 1
	}
	return 0
}

// filePrefix returns "driver" for driver.go and for driver_commit.go.
func filePrefix(file string) string { return file[:strings.IndexAny(file, "_.")] }

func TestEngineFilesUseNoNamesOfHigherLayers(t *testing.T) {
	files := parseEngine(t)
	declaredIn := make(map[string]string)
	for file, syntax := range files {
		for _, name := range packageLevelNames(syntax) {
			declaredIn[name] = file
		}
	}
	require.Equal(t, []string{"worker.go", "driver.go"}, []string{declaredIn["worker"], declaredIn["driver"]})
	for file, syntax := range files {
		selected := make(map[*ast.Ident]bool) // fields, methods and names of other packages
		for node := range ast.Preorder(syntax) {
			switch node := node.(type) {
			case *ast.SelectorExpr:
				selected[node.Sel] = true
			case *ast.FuncDecl:
				selected[node.Name] = true
			case *ast.Ident:
				if other, ok := declaredIn[node.Name]; ok && !selected[node] && engineLayer(other) > engineLayer(file) {
					t.Errorf("%s uses %s, which %s declares in a higher layer", file, node.Name, other)
				}
			}
		}
	}
}

func TestDriverAndWorkerMethodsAreInFilesOfThatName(t *testing.T) {
	methods := 0
	for file, syntax := range parseEngine(t) {
		for _, decl := range syntax.Decls {
			method, ok := decl.(*ast.FuncDecl)
			if !ok || method.Recv == nil {
				continue
			}
			for node := range ast.Preorder(method.Recv.List[0].Type) {
				if receiver, ok := node.(*ast.Ident); ok && (receiver.Name == "driver" || receiver.Name == "worker") {
					assert.Equal(t, receiver.Name, filePrefix(file), "%s has the method %s.%s", file, receiver, method.Name)
					methods++
				}
			}
		}
	}
	require.NotZero(t, methods)
}

// parseEngine returns the engine's source files, without tests, by name.
func parseEngine(t *testing.T) map[string]*ast.File {
	pkg, err := build.ImportDir("internal/engine", 0)
	require.NoError(t, err)
	files := make(map[string]*ast.File)
	for _, name := range pkg.GoFiles {
		files[name], err = parser.ParseFile(token.NewFileSet(), filepath.Join(pkg.Dir, name), nil, parser.SkipObjectResolution)
		require.NoError(t, err)
	}
	return files
}

// packageLevelNames returns the types, functions, variables and constants that a file declares.
func packageLevelNames(file *ast.File) (names []string) {
	for _, decl := range file.Decls {
		switch decl := decl.(type) {
		case *ast.FuncDecl:
			if decl.Recv == nil {
				names = append(names, decl.Name.Name)
			}
		case *ast.GenDecl:
			for _, spec := range decl.Specs {
				switch spec := spec.(type) {
				case *ast.TypeSpec:
					names = append(names, spec.Name.Name)
				case *ast.ValueSpec:
					for _, name := range spec.Names {
						names = append(names, name.Name)
					}
				}
			}
		}
	}
	return names
}
