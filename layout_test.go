package persistence_test

import (
	gobuild "go/build"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRootHoldsOnlyThePublicAPI(t *testing.T) {
	root, err := gobuild.ImportDir(".", 0)
	require.NoError(t, err)
	require.ElementsMatch(t, strings.Fields(`doc.go persistence.go groupcommit.go recovery.go fence.go deadline.go options.go
		partition.go poll.go ownership.go query.go mismatch.go diagnosis.go health.go errors.go trace.go external.go`),
		root.GoFiles, "new machinery belongs in an internal package")
}

// layers lists the internal packages from the bottom up. A package may import only lower layers.
var layers = [][]string{
	{"budget", "cachepool", "errdefs", "failing", "format", "jobstep", "jsoncompat", "keyorder", "ordered", "snapshotcache", "usercode", "wait"},
	{"memwatch", "stall", "wire"},
	{"cursor", "kafkaopts", "offsets", "ownerctx"},
	{"diagnose", "follow", "interleave", "placement"},
	{"producer", "restore"},
	{"clientset", "commit", "reconcile", "replica", "topics"},
	{"consumer", "group", "inspect"},
	{"bounded", "ownership", "standby"},
	{"pollloop", "recovery"},
	{"watchdog"},
}

func TestInternalPackagesImportOnlyLowerLayers(t *testing.T) {
	const module = "github.com/kafkafence/persistence"
	design, err := os.ReadFile("docs/internals/design.md")
	require.NoError(t, err)
	dirs, err := os.ReadDir("internal")
	require.NoError(t, err)
	for _, dir := range dirs {
		name := dir.Name()
		if !dir.IsDir() || name == "testing" {
			continue
		}
		require.True(t, strings.Contains(string(design), name), "add internal/%s to the package diagram in docs/internals/design.md", name)
		layer := slices.IndexFunc(layers, func(names []string) bool { return slices.Contains(names, name) })
		require.NotEqual(t, -1, layer, "add internal/%s to layers", name)
		pkg, err := gobuild.ImportDir("internal/"+name, 0)
		require.NoError(t, err)
		require.NotEmpty(t, pkg.Doc, "internal/%s needs a package comment", name)
		for _, path := range pkg.Imports {
			if strings.HasPrefix(path, module) && path != module+"/store" {
				require.Contains(t, slices.Concat(layers[:layer]...), strings.TrimPrefix(path, module+"/internal/"), "imported by internal/%s", name)
			}
		}
	}
}
