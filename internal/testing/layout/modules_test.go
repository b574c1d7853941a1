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

// requirement matches a line of a go.mod that requires a module, and captures its path and version.
var requirement = regexp.MustCompile(`(?m)^(?:require |\t)(\S+) (v\S+)`)

// With another version of a dependency, a module compiles everything that imports the dependency again.
func TestAllModulesRequireTheSameVersions(t *testing.T) {
	type required struct{ file, version string }
	first := make(map[string]required) // by dependency

	files := os.DirFS(root)
	require.NoError(t, fs.WalkDir(files, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		hidden := name != "." && strings.HasPrefix(entry.Name(), ".")
		isTools := name == "tools" // they share no build with the library
		if entry.IsDir() && (hidden || isTools) {
			return fs.SkipDir
		}
		if path.Base(name) != "go.mod" {
			return nil
		}

		text, err := fs.ReadFile(files, name)
		for _, match := range requirement.FindAllStringSubmatch(string(text), -1) {
			dependency, version := match[1], match[2]
			other, isKnown := first[dependency]
			if !isKnown {
				first[dependency] = required{name, version}
			} else if version != other.version {
				t.Errorf("%s requires %s %s, but %s requires %s; raise the lower version", name, dependency, version, other.file, other.version)
			}
		}
		return err
	}))
	require.Contains(t, first, "github.com/twmb/franz-go")
}
