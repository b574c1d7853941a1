package main

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"strings"
)

const importLockorder = `; import "github.com/kafkafence/persistence/internal/testing/lockorder"`

// replaceLocks returns a file's code with the locks of package lockorder, and their names. The line numbers stay the same.
func replaceLocks(path string) (code []byte, locks []string, err error) {
	source, err := os.ReadFile(path)
	if err != nil {
		return nil, nil, err
	}
	file, err := parser.ParseFile(token.NewFileSet(), path, source, parser.SkipObjectResolution)
	if err != nil {
		return nil, nil, err
	}

	offset := func(position token.Pos) int { return int(position - file.FileStart) }
	copied := offset(file.Name.End())
	code = append(code, source[:copied]...)
	code = append(code, importLockorder...)

	ast.PreorderStack(file, nil, func(node ast.Node, parents []ast.Node) bool {
		lock, isSelector := node.(*ast.SelectorExpr)
		if isSelector && declaresLock(lock, parents[len(parents)-1]) {
			name := nameOf(parents)
			locks = append(locks, name)
			code = append(code, source[copied:offset(lock.Pos())]...)
			code = fmt.Appendf(code, "lockorder.%s[struct{ _ int `lock:%q` }]", lock.Sel.Name, name)
			copied = offset(lock.End())
		}
		return true
	})

	code = append(code, source[copied:]...)
	return append(code, "var _ sync.Locker // the file may have no other use for its import\n"...), locks, nil
}

// declaresLock reports whether selector is sync.Mutex or sync.RWMutex, and is the type of a field or variable.
func declaresLock(selector *ast.SelectorExpr, parent ast.Node) bool {
	pkg, isName := selector.X.(*ast.Ident)
	if !isName || pkg.Name != "sync" || !strings.HasSuffix(selector.Sel.Name, "Mutex") {
		return false
	}

	switch parent.(type) {
	case *ast.Field, *ast.ValueSpec:
		return true
	default:
		return false
	}
}

// nameOf joins the names of the declarations around a lock, as in group.Assignments.mu.
func nameOf(parents []ast.Node) string {
	var parts []string
	for _, parent := range parents {
		switch p := parent.(type) {
		case *ast.File:
			parts = append(parts, p.Name.Name)
		case *ast.TypeSpec:
			parts = append(parts, p.Name.Name)
		case *ast.FuncDecl:
			parts = append(parts, p.Name.Name)
		case *ast.ValueSpec:
			parts = append(parts, p.Names[0].Name)
		case *ast.Field:
			if len(p.Names) > 0 {
				parts = append(parts, p.Names[0].Name)
			}
		}
	}
	return strings.Join(parts, ".")
}
