// Package layout tests the structure of the library's source: which package may import which, and what it may declare.
package layout

import (
	"go/build"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const (
	module = "github.com/kafkafence/persistence"
	root   = "../../.."
)

// A layer is a directory with the packages below it, except those of another layer.
type layer struct {
	dir string
	// only, if set, names the lower layers that this one may import. Otherwise it may import all of them.
	only []string
	// levels, if set, lists the names of the layer's packages from the bottom up. Each may import only lower levels.
	levels [][]string
}

// folderOrders lists the entries of the large folders from the bottom up. A package below one entry may import only
// packages below the same entry or a lower one.
var folderOrders = map[string][]string{
	"internal/state": {"ownerctx", "rowcache", "snapshotlog", "table", "commit", "clientset", "topics", "validate", "localcopy", "consumer", "group",
		"reconcile", "extension", "ownership", "pollloop", "named", "recovery", "watchdog"},
	"internal/engine": {"limits", "partitionapi", "eventtime", "link", "keystate", "failure", "stats", "call", "views", "chain",
		"scheduler", "dispatch", "transform", ".", "testdriver", "served"},
	"stream/internal": {"records", "deploy", "member", "graph", "steps", "assemble", "jobdriver"},
}

// positionIn returns the position in folderOrders[folder] of the entry that holds dir, and whether dir is in the folder.
func positionIn(folder, dir string) (position int, isInside bool) {
	rest, isInside := strings.CutPrefix(dir+"/.", folder+"/")
	entry, _, _ := strings.Cut(rest, "/")
	return slices.Index(folderOrders[folder], entry), isInside
}

// followsFolderOrder reports whether folderOrders allows an import. An entry that is not listed can import nothing.
func followsFolderOrder(importer, imported string) bool {
	for folder := range folderOrders {
		from, importerIsInside := positionIn(folder, importer)
		to, importedIsInside := positionIn(folder, imported)
		if importerIsInside && importedIsInside {
			return 0 <= to && to <= from
		}
	}
	return true
}

// layers lists the library from the bottom up. No package may import a higher layer.
var layers = []layer{
	{dir: "internal/base", levels: [][]string{
		{"budget", "cachepool", "errdefs", "ordered", "repeats", "sealed", "txnsize", "usercode", "wait"},
		{"failing", "memwatch", "outage", "stall"},
		{"slots"},
	}},
	{dir: "internal/format"},
	{dir: "internal/values", only: []string{"internal/base", "internal/format"}},
	{dir: "internal/kafka", levels: [][]string{
		{"connpool", "newtopic", "wire"},
		{"barrier", "cursor", "kafkaopts", "offsets"},
		{"diagnose", "follow", "interleave", "placement"},
		{"producer"},
	}},
	{dir: "store"},
	{dir: "internal/state", levels: [][]string{
		{"deadlines", "flowmeta", "keyindex", "keyorder", "ownerctx", "perkey", "progress", "rowcache", "snapshotcache", "snapshotlog", "spread", "table", "tombstones"},
		{"clientset", "commit", "localcopy", "parked", "reconcile", "topics"},
		{"consumer", "extension", "group", "inspect", "validate"},
		{"bounded", "ownership", "standby"},
		{"pollloop", "recovery"},
		{"named", "watchdog"},
	}},
	{dir: "."}, // the root package alone
	{dir: "internal/engine", levels: [][]string{
		{"arrival", "limits", "wording"},
		{"align", "entries", "lateness", "ledger", "link", "missingrows", "partitionapi", "retention", "timing", "viewrows", "watermark"},
		{"pack", "timer", "waiting"},
		{"failure", "keystate"},
		{"call", "stats"},
		{"chain", "queue", "scheduler"},
		{"dispatch", "keycache", "runner"},
		{"engine", "memlog", "transform", "views"},
		{"collection", "served", "testdriver"},
	}},
	{dir: "flow"},
	{dir: "internal/windowing"},
	{dir: "flow/window"},
	{dir: "internal/definition", only: []string{"internal/format", "internal/kafka", "internal/values"}},
	{dir: "stream", levels: [][]string{
		{"misread"},
		{"admin", "coding", "demand", "redriven", "rows", "splitkeys"},
		{"deploy", "untyped"},
		{"fanout", "member", "usertopic"},
		{"graph"},
		{"eventtime", "sampling", "stepopts"},
		{"publish"},
		{"program"},
		{"redrive", "streams"},
		{"assemble", "eventops", "tableops"},
		{"jobdriver"},
		{"stream"},
		{"debezium"},
	}},
	{dir: "registry", only: []string{".", "flow", "internal/base", "internal/engine", "internal/values"}},
	{dir: "registry/debezium", only: []string{"registry", "stream"}},
}

// layerOf returns the index of the layer with the longest directory that holds dir, or -1.
func layerOf(dir string) int {
	i := slices.IndexFunc(layers, func(l layer) bool { return l.dir == dir })
	if i < 0 && strings.Contains(dir, "/") {
		return layerOf(path.Dir(dir))
	}
	return i
}

// levelOf returns the level of one of the layer's packages, or -1.
func (l layer) levelOf(dir string) int {
	return slices.IndexFunc(l.levels, func(names []string) bool { return slices.Contains(names, path.Base(dir)) })
}

// mayImport takes two directories, of which the importer's must be in a layer.
func mayImport(importer, imported string) bool {
	from, to := layerOf(importer), layerOf(imported)
	own := layers[from]
	switch {
	case to < 0 || to > from || !followsFolderOrder(importer, imported):
		return false
	case to < from:
		return own.only == nil || slices.Contains(own.only, layers[to].dir)
	default:
		return own.levels == nil || own.levelOf(imported) < own.levelOf(importer)
	}
}

// notLibrary are the directories whose packages no service links.
var notLibrary = []string{"benchmarks", "cmd", "examples", "integration", "internal/testing", "registry/internal/interop",
	"stream/internal/testing", "tools"}

// library returns the library's packages in all modules, by their directory from the root.
func library(t *testing.T) map[string]*build.Package {
	t.Helper()
	packages := make(map[string]*build.Package)
	require.NoError(t, fs.WalkDir(os.DirFS(root), ".", func(dir string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.IsDir() {
			return err
		}
		hidden := dir != "." && strings.HasPrefix(entry.Name(), ".")
		if hidden || entry.Name() == "testdata" || slices.Contains(notLibrary, dir) {
			return fs.SkipDir
		}

		pkg, err := build.ImportDir(filepath.Join(root, dir), 0)
		if _, empty := err.(*build.NoGoError); empty {
			return nil
		}
		packages[dir] = pkg
		return err
	}))
	require.Contains(t, packages, ".")
	return packages
}

func TestPackagesImportOnlyLowerLayers(t *testing.T) {
	for dir, pkg := range library(t) {
		if layerOf(dir) < 0 {
			// The other public packages, such as status and postgres, are above all layers.
			if strings.HasPrefix(dir, "internal/") {
				t.Errorf("%s is in no layer; move it, or add it to layers", dir)
			}
			continue
		}

		for _, importPath := range pkg.Imports {
			suffix, inModule := strings.CutPrefix(importPath, module)
			if inModule && !mayImport(dir, path.Clean("."+suffix)) {
				t.Errorf("%s must not import %s; see layers", dir, importPath)
			}
		}
	}
}

func TestUpwardImportsAreRefused(t *testing.T) {
	for importer, imported := range map[string]string{
		".":                            "internal/engine/call",
		"flow":                         "flow/window",
		"internal/engine/scheduler":    "internal/engine",
		"internal/kafka/producer":      "internal/state/consumer/keyorder",
		"internal/state/commit":        "internal/state/localcopy",
		"internal/engine/views":        "internal/engine/scheduler/runner", // by the order of the folders alone
		"internal/values/codecs":       "internal/kafka/wire",
		"internal/windowing":           "flow/window",
		"stream/internal/deploy":       "stream/internal/member",
		"stream/internal/graph":        "stream/internal/steps/tableops",
		"stream/internal/member":       "stream/internal/graph",
		"stream/internal/deploy/admin": "internal/testing/kit",
	} {
		assert.False(t, mayImport(importer, imported), "%s imports %s", importer, imported)
	}
}

func TestPackagesAreDescribed(t *testing.T) {
	var design []byte
	for _, page := range []string{"docs/internals/design.md", "docs/internals/jobs.md"} {
		text, err := os.ReadFile(filepath.Join(root, page))
		require.NoError(t, err)
		design = append(design, text...)
	}

	for dir, pkg := range library(t) {
		assert.NotEmpty(t, pkg.Doc, "%s needs a package comment", dir)

		i := layerOf(dir)
		isOnlyAFolder := slices.Equal(pkg.GoFiles, []string{"doc.go"})
		if i < 0 || layers[i].levels == nil || isOnlyAFolder {
			continue
		}
		if layers[i].levelOf(dir) < 0 {
			t.Errorf("add %s to the levels of its layer", dir)
		}
		if !strings.Contains(string(design), pkg.Name) {
			t.Errorf("add %s to the packages in docs/internals/design.md", dir)
		}
	}
}
