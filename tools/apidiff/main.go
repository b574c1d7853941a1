// Command apidiff prints the incompatible changes between two versions of a module, and nothing if there are none.
//
//	apidiff OLD_DIRECTORY NEW_DIRECTORY
//
// It is like golang.org/x/exp/cmd/apidiff, but type-checks the declarations instead of compiling the modules, which takes minutes.
package main

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"log"
	"os"
	"slices"
	"strings"

	"golang.org/x/exp/apidiff"
	"golang.org/x/tools/go/packages"
)

func main() {
	log.SetFlags(0)
	if len(os.Args) != 3 {
		log.Fatal("usage: apidiff OLD_DIRECTORY NEW_DIRECTORY")
	}

	var versions []*apidiff.Module
	for _, dir := range os.Args[1:] {
		module, err := loadModule(dir)
		if err != nil {
			log.Fatalf("loading the module in %s: %v", dir, err)
		}
		versions = append(versions, module)
	}

	const withHeader = false
	if err := apidiff.ModuleChanges(versions[0], versions[1]).TextIncompatible(os.Stdout, withHeader); err != nil {
		log.Fatal(err)
	}
}

// loadModule returns the packages of a module that other modules can import.
func loadModule(dir string) (*apidiff.Module, error) {
	mode := packages.NeedName | packages.NeedModule | packages.NeedCompiledGoFiles | packages.NeedImports | packages.NeedDeps
	listed, err := packages.Load(&packages.Config{Dir: dir, Mode: mode}, "./...")
	if err != nil {
		return nil, err
	}
	if packages.PrintErrors(listed) > 0 || len(listed) == 0 {
		return nil, fmt.Errorf("cannot list the packages in %s", dir)
	}

	module := &apidiff.Module{Path: listed[0].Module.Path}
	positions := token.NewFileSet()
	for _, pkg := range listed {
		isInternal := slices.Contains(strings.Split(pkg.PkgPath, "/"), "internal")
		if isInternal {
			continue
		}
		if err := typeCheck(positions, pkg); err != nil {
			return nil, err
		}
		module.Packages = append(module.Packages, pkg.Types)
	}
	return module, nil
}

// typeCheck sets the Types of a package and of its dependencies.
func typeCheck(positions *token.FileSet, pkg *packages.Package) (err error) {
	if pkg.PkgPath == "unsafe" {
		pkg.Types = types.Unsafe
	}
	if pkg.Types != nil {
		return nil
	}

	for _, imported := range pkg.Imports {
		if err := typeCheck(positions, imported); err != nil {
			return err
		}
	}

	var files []*ast.File
	for _, name := range pkg.CompiledGoFiles {
		file, err := parser.ParseFile(positions, name, nil, parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		files = append(files, file)
	}

	config := types.Config{IgnoreFuncBodies: true, Importer: importsOf{pkg}}
	pkg.Types, err = config.Check(pkg.PkgPath, positions, files, nil)
	return err
}

// importsOf resolves the imports of one package, which have been type-checked.
type importsOf struct{ pkg *packages.Package }

func (i importsOf) Import(path string) (*types.Package, error) {
	imported := i.pkg.Imports[path]
	if imported == nil {
		return nil, fmt.Errorf("%s is not among the listed imports of %s", path, i.pkg.PkgPath)
	}
	return imported.Types, nil
}
