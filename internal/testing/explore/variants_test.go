package explore

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// bugVariable is the environment variable that names the active bug.
const bugVariable = "EXPLORE_BUG"

// bugBuilds builds test binaries with the injected bugs. A build takes about a minute, so the bugs share one, in which
// each edited function begins with its faulty variants:
//
//	if activeBug == "the bug's name" {
//		return func(parameters) results { the faulty body }(parameters)
//	}
//
// A bug that edits anything but function bodies and imports gets a build of its own.
type bugBuilds struct {
	byBug map[string]*build // includes noBug
}

// noBug selects the shared build, and activates none of its bugs.
const noBug = ""

type build struct {
	overlay  map[string]string     // the content of each changed file, by its absolute path
	binaries map[testBinary]string // the paths of the binaries that were needed so far
}

func newBuild(overlay map[string]string) *build {
	return &build{overlay: overlay, binaries: make(map[testBinary]string)}
}

// testBinary identifies the tests of one package.
type testBinary struct {
	dir  string // relative to the module's root
	tags string
}

var explorerBinary = testBinary{dir: "internal/testing/explore", tags: "synctests"}

// newBugBuilds prepares the overlays, and compiles nothing yet. The shared one has all bugs, whichever are selected,
// so that Go's cache serves the next run.
func newBugBuilds(t *testing.T) *bugBuilds {
	bugs := make(map[string]map[string]string)
	for _, f := range allFaults() {
		bugs[f.name] = edited(t, f.name, f.edits)
	}
	require.False(t, t.Failed(), "some bugs do not apply")
	require.Equal(t, len(allFaults()), len(bugs), "each bug needs a name of its own")

	shared := newBuild(make(map[string]string))
	builds := &bugBuilds{byBug: map[string]*build{noBug: shared}}
	variants := make(map[string][]variant) // by path
	for _, bug := range slices.Sorted(maps.Keys(bugs)) {
		if !editsOnlyBodies(t, bugs[bug]) {
			t.Log("needs a build of its own:", bug)
			builds.byBug[bug] = newBuild(bugs[bug])
			continue
		}
		builds.byBug[bug] = shared
		for path, code := range bugs[bug] {
			variants[path] = append(variants[path], variant{bug, parseSource(t, path, code)})
		}
	}

	for i, path := range slices.Sorted(maps.Keys(variants)) {
		// Several files of a package may declare the variable, so each has its own name.
		shared.overlay[path] = readSource(t, path).withVariants(variants[path], fmt.Sprint("activeBug", i))
	}
	return builds
}

// command returns a command that runs a package's tests with one bug.
func (b *bugBuilds) command(t *testing.T, tests testBinary, bug string, args ...string) *exec.Cmd {
	dir := inModule(t, tests.dir)
	build := b.byBug[bug]
	if build.binaries[tests] == "" {
		fmt.Printf("building the tests in %q with %d changed files\n", tests.dir, len(build.overlay))
		build.binaries[tests] = faketest.BuildWithOverlay(t, build.overlay, "-tags", tests.tags, dir)
	}

	cmd := exec.Command(build.binaries[tests], args...)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), bugVariable+"="+bug)
	return cmd
}

// withoutBug returns a command that runs this package's tests on the unchanged library.
func withoutBug(t *testing.T, args ...string) *exec.Cmd {
	require.True(t, virtual, "without -tags synctests, this binary skips all histories; use make explore")
	self, err := os.Executable()
	require.NoError(t, err)
	return exec.Command(self, args...)
}

func editsOnlyBodies(t *testing.T, files map[string]string) bool {
	for path, code := range files {
		if !slices.Equal(readSource(t, path).outline(), parseSource(t, path, code).outline()) {
			return false
		}
	}
	return true
}

// A variant is a file with one bug. It has the same outline as the correct file.
type variant struct {
	bug string
	sourceFile
}

type sourceFile struct {
	*ast.File
	code      string
	positions *token.FileSet
}

func readSource(t *testing.T, path string) sourceFile {
	code, err := os.ReadFile(path)
	require.NoError(t, err)
	return parseSource(t, path, string(code))
}

func parseSource(t *testing.T, path, code string) sourceFile {
	positions := token.NewFileSet()
	file, err := parser.ParseFile(positions, path, code, parser.SkipObjectResolution)
	require.NoError(t, err)
	return sourceFile{file, code, positions}
}

func (f sourceFile) between(from, to token.Pos) string {
	return f.code[from-f.FileStart : to-f.FileStart]
}

func (f sourceFile) text(node ast.Node) string { return f.between(node.Pos(), node.End()) }

// located is like between, but adds a line directive, so that compiler errors and stacks show the original position.
func (f sourceFile) located(from, to token.Pos) string {
	return fmt.Sprintf("/*line %s*/%s", f.positions.Position(from), f.between(from, to))
}

// outline returns the text of each declaration, without function bodies and the imported paths.
func (f sourceFile) outline() (texts []string) {
	for _, decl := range f.Decls {
		switch decl := decl.(type) {
		case *ast.FuncDecl:
			texts = append(texts, f.text(decl.Type))
		case *ast.GenDecl:
			if decl.Tok == token.IMPORT {
				texts = append(texts, "import")
			} else {
				texts = append(texts, f.text(decl))
			}
		}
	}
	return texts
}

// withVariants returns the file's code with the functions of the variants. It declares a variable for the active bug.
func (f sourceFile) withVariants(variants []variant, variable string) string {
	var out strings.Builder
	copied := f.Name.End()
	fmt.Fprintln(&out, f.between(f.FileStart, copied))
	fmt.Fprintln(&out, `import bugos "os"`)
	for _, spec := range f.missingImports(variants) {
		fmt.Fprintln(&out, "import", spec)
	}

	for i, decl := range f.Decls {
		correct, ok := decl.(*ast.FuncDecl)
		if !ok {
			continue
		}
		out.WriteString(f.located(copied, correct.Body.Lbrace+1))
		copied = correct.Body.Lbrace + 1

		for _, v := range variants {
			if faulty := v.Decls[i].(*ast.FuncDecl); v.text(faulty) != f.text(correct) {
				fmt.Fprintf(&out, "\nif %s == %q { %s }\n", variable, v.bug, v.callAndReturn(faulty))
			}
		}
	}

	out.WriteString(f.located(copied, f.FileEnd))
	fmt.Fprintf(&out, "\nvar %s = bugos.Getenv(%q)\n", variable, bugVariable)
	return out.String()
}

// missingImports returns the imports that only the variants have.
func (f sourceFile) missingImports(variants []variant) []string {
	missing := make(map[string]bool)
	for _, v := range variants {
		for _, spec := range v.Imports {
			missing[v.text(spec)] = true
		}
	}
	for _, spec := range f.Imports {
		delete(missing, f.text(spec))
	}
	return slices.Sorted(maps.Keys(missing))
}

// callAndReturn returns statements that run fn's body as a function literal, and return its results. The literal
// declares the parameters and results again: if it only captured them, a := in the body would shadow instead of assign.
func (f sourceFile) callAndReturn(fn *ast.FuncDecl) string {
	var parameters, arguments []string
	for _, field := range fn.Type.Params.List {
		typ := f.text(field.Type)
		if element, variadic := strings.CutPrefix(typ, "..."); variadic {
			typ = "[]" + element
		}
		for _, name := range field.Names {
			if name.Name != "_" {
				parameters = append(parameters, name.Name+" "+typ)
				arguments = append(arguments, name.Name)
			}
		}
	}

	resultsAndBody := f.located(fn.Type.Params.End(), fn.End())
	call := fmt.Sprintf("func(%s)%s(%s)", strings.Join(parameters, ", "), resultsAndBody, strings.Join(arguments, ", "))
	if fn.Type.Results == nil {
		return call + "; return"
	}
	return "return " + call
}

// If a variant were active without being selected, the explorer would seem to find every bug.
func TestOnlyTheSelectedVariantRuns(t *testing.T) {
	if testing.Short() {
		t.Skip("-short: runs the compiler")
	}
	const program = `package main
		func sum[T ~int](_ bool, terms ...T) (total T) {
			for _, term := range terms { total += term }
			return
		}
		func main() { print(sum(true, 1, 2)) }`
	path := t.TempDir() + "/main.go"
	with := func(bug, correct, faulty string) variant {
		return variant{bug, parseSource(t, path, strings.Replace(program, correct, faulty, 1))}
	}
	variants := []variant{with("minus", "+=", "-="), with("last", "+=", "="), with("argument", "1, 2", "7")}
	code := parseSource(t, path, program).withVariants(variants, "activeBug")
	require.NoError(t, os.WriteFile(path, []byte(code), 0o600))

	for bug, want := range map[string]string{"": "3", "minus": "-3", "last": "2", "argument": "7"} {
		t.Setenv(bugVariable, bug)
		output, err := exec.Command("go", "run", path).CombinedOutput()
		require.NoError(t, err, "%s", output)
		require.Equal(t, want, string(output), bug)
	}
}
