package main

import (
	"go/ast"
	"go/parser"
	"go/token"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestEveryTestThatDependsOnTheFlagIsFound(t *testing.T) {
	find := func(source string) []string {
		file, err := parser.ParseFile(token.NewFileSet(), "", "package p\n"+source, 0)
		require.NoError(t, err)
		return longTests([]*ast.File{file}, []string{"TestListed", "TestElsewhere"})
	}

	require.ElementsMatch(t, []string{"TestDirect", "TestThroughATable", "TestListed"}, find(`
		func TestListed() {}
		func TestQuick() { quick() }
		func quick() { quick() }
		func TestDirect() { testing.Short() }
		func TestThroughATable() { table[0]() }
		var table = []func(){func() { site{}.repeat() }}
		func (site) repeat() { faketest.Seeds(10) }`))
	require.Equal(t, []string{".*"}, find(`func TestMain() { testing.Short() }`))
}
