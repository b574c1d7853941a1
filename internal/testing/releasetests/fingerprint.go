package main

import (
	"fmt"
	"go/ast"
	"go/scanner"
	"go/token"
	"go/types"
	"slices"
	"strings"
)

// This file decides whether a test has changed since a release, other than in its names, messages and tier.

// assertionOperands is the number of arguments before the message of each common testify assertion.
var assertionOperands = map[string]int{
	"Empty": 2, "Error": 2, "False": 2, "Negative": 2, "Nil": 2, "NoError": 2, "NotEmpty": 2, "NotNil": 2, "NotZero": 2,
	"Positive": 2, "True": 2, "Zero": 2,
	"Contains": 3, "ElementsMatch": 3, "Equal": 3, "EqualError": 3, "EqualValues": 3, "ErrorAs": 3, "ErrorContains": 3,
	"ErrorIs": 3, "Greater": 3, "GreaterOrEqual": 3, "Len": 3, "Less": 3, "LessOrEqual": 3, "NotContains": 3,
	"NotEqual": 3, "NotErrorIs": 3, "Regexp": 3, "Same": 3,
	"InDelta": 4, "WithinDuration": 4, "WithinRange": 4,
}

// describedCalls are the methods whose first argument, if it is a string literal, only describes a test or a failure.
var describedCalls = []string{"Eventually", "Fatal", "Fatalf", "Log", "Logf", "Run", "Skip"}

// fingerprint returns a text that two tests share if they differ only in their own name, comments, layout, failure
// messages, the names of subtests, calls of package tier, or a consistent renaming of unexported names. Exported names,
// packages and all other literals count, so any change in the use of the library or in an expected value gives another
// fingerprint. An example also keeps its comments, which hold the expected output.
func (f *testFile) fingerprint(fn *ast.FuncDecl) string {
	body := f.text(fn.Body)
	if strings.HasPrefix(fn.Name.Name, "Example") {
		return string(body)
	}
	var packages []string
	for _, spec := range f.syntax.Imports {
		packages = append(packages, importName(spec))
	}
	ignored := descriptions(fn.Body)
	file := token.NewFileSet().AddFile("", -1, len(body))
	var tokens scanner.Scanner
	tokens.Init(file, body, nil, 0)
	var text strings.Builder
	numbers := map[string]int{}
	for {
		at, kind, literal := tokens.Scan()
		position := fn.Body.Pos() + token.Pos(file.Offset(at))
		switch {
		case kind == token.EOF:
			return text.String()
		case kind == token.COMMA || kind == token.SEMICOLON: // these vary with the line breaks
		case slices.ContainsFunc(ignored, func(n ast.Expr) bool { return n.Pos() <= position && position < n.End() }):
		case kind == token.IDENT && !token.IsExported(literal) && types.Universe.Lookup(literal) == nil && !slices.Contains(packages, literal):
			if numbers[literal] == 0 {
				numbers[literal] = len(numbers) + 1
			}
			fmt.Fprintf(&text, "#%d ", numbers[literal])
		default:
			fmt.Fprint(&text, kind, literal, " ")
		}
	}
}

// descriptions returns the expressions in body that only name a subtest, describe a failure, or say when the test runs.
func descriptions(body ast.Node) (found []ast.Expr) {
	for n := range ast.Preorder(body) {
		switch n := n.(type) {
		case *ast.CallExpr:
			method, ok := n.Fun.(*ast.SelectorExpr)
			if !ok || len(n.Args) == 0 {
				continue
			}
			operands := assertionOperands[method.Sel.Name]
			if isName(method.X, "tier") {
				found = append(found, n)
			} else if isName(method.X, "require", "assert") && operands > 0 && len(n.Args) > operands {
				found = append(found, n.Args[operands:]...)
			} else if slices.Contains(describedCalls, method.Sel.Name) && isString(n.Args[0]) {
				found = append(found, n.Args[0])
			}
		case *ast.RangeStmt: // over a table of subtests
			if table, ok := n.X.(*ast.CompositeLit); ok && isName(n.Key, "name") {
				for _, element := range table.Elts {
					if entry, ok := element.(*ast.KeyValueExpr); ok && isString(entry.Key) {
						found = append(found, entry.Key)
					}
				}
			}
		}
	}
	return found
}

func isName(e ast.Expr, names ...string) bool {
	id, ok := e.(*ast.Ident)
	return ok && slices.Contains(names, id.Name)
}

func isString(e ast.Expr) bool {
	literal, ok := e.(*ast.BasicLit)
	return ok && literal.Kind == token.STRING
}
