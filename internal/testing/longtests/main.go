// Command longtests prints the arguments with which go test runs the tests that -short skips or reduces. It finds them in the
// source, so that make test-long needs no list that could miss one. It prints nothing if there are none.
//
// Usage:
//
//	longtests [-also "TEST..."] PACKAGE_DIRECTORY...
package main

import (
	"flag"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"log"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// shorteners are the names of testing.Short and faketest.Seeds.
var shorteners = []string{"Short", "Seeds"}

var testName = regexp.MustCompile(`^(Test|Fuzz|Example)`)

func main() {
	also := flag.String("also", "", "more tests to include, separated by spaces")
	flag.Parse()

	var patterns, dirs []string
	for _, dir := range flag.Args() {
		files, err := parseTests(dir)
		if err != nil {
			log.Fatal(err)
		}
		if found := longTests(files, strings.Fields(*also)); len(found) > 0 {
			patterns = append(patterns, found...)
			dirs = append(dirs, dir)
		}
	}

	if len(dirs) > 0 {
		fmt.Printf("-run ^(%s)$ %s\n", strings.Join(patterns, "|"), strings.Join(dirs, " "))
	}
}

func parseTests(dir string) (files []*ast.File, _ error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		if !strings.HasSuffix(entry.Name(), "_test.go") {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), filepath.Join(dir, entry.Name()), nil, parser.SkipObjectResolution)
		if err != nil {
			return nil, err
		}
		files = append(files, file)
	}
	return files, nil
}

// longTests returns patterns for the tests that mention a shortener, directly or through the functions and variables of the files.
// It compares only names, so it may return too many. It adds the tests in also that the files have.
func longTests(files []*ast.File, also []string) []string {
	users := usersByName(files)
	reached := slices.Clone(shorteners)
	for i := 0; i < len(reached); i++ {
		for _, user := range users[reached[i]] {
			if !slices.Contains(reached, user) {
				reached = append(reached, user)
			}
		}
	}

	for _, name := range also {
		if len(users[name]) > 0 { // a declaration mentions its own name
			reached = append(reached, name)
		}
	}

	if slices.Contains(reached, "TestMain") { // it can affect every test
		return []string{".*"}
	}
	return slices.DeleteFunc(reached, func(name string) bool { return !testName.MatchString(name) })
}

// usersByName maps each identifier to the top-level functions, methods and variables that mention it.
func usersByName(files []*ast.File) map[string][]string {
	users := make(map[string][]string)
	add := func(user *ast.Ident, declaration ast.Node) {
		for node := range ast.Preorder(declaration) {
			if used, ok := node.(*ast.Ident); ok {
				users[used.Name] = append(users[used.Name], user.Name)
			}
		}
	}

	for _, file := range files {
		ast.Inspect(file, func(node ast.Node) bool {
			switch node := node.(type) {
			case *ast.FuncDecl:
				add(node.Name, node)
				return false
			case *ast.ValueSpec:
				for _, name := range node.Names {
					add(name, node)
				}
				return false
			}
			return true
		})
	}
	return users
}
