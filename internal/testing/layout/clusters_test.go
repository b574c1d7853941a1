package layout

import (
	"io/fs"
	"os"
	"path"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// uncorrectedCluster matches the calls that start a cluster without the corrections of package fakekafka, or remove them.
// It also matches an in-memory network, which only that package can put a cluster on.
var uncorrectedCluster = regexp.MustCompile(`\bkfake\.(NewCluster|MustCluster|ListenFn|VirtualNetwork)\b`)

func TestEveryInProcessClusterComesFromFakekafka(t *testing.T) {
	files := os.DirFS(root)
	require.NoError(t, fs.WalkDir(files, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		hidden := name != "." && strings.HasPrefix(entry.Name(), ".")
		if entry.IsDir() && (hidden || name == "internal/testing/fakekafka") {
			return fs.SkipDir
		}
		isForUsersToCopy := path.Base(name) == "example_test.go" || name == "examples/counter/main.go" // they cannot import an internal package
		if path.Ext(name) != ".go" || isForUsersToCopy {
			return nil
		}

		source, err := fs.ReadFile(files, name)
		if call := uncorrectedCluster.Find(source); call != nil {
			t.Errorf("%s uses %s; use New, Must or NewVirtual of internal/testing/fakekafka", name, call)
		}
		return err
	}))
}
