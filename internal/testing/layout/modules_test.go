package layout

import (
	"io/fs"
	"os"
	"os/exec"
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

// fencectl shares the library's module, so nothing but this test keeps its dependencies out of users' programs.
func TestServicesLinkOnlyFranzGoAndSmallLibraries(t *testing.T) {
	linked := func(packages ...string) []string {
		out, err := exec.Command("go", append([]string{"list", "-deps", "-f", "{{with .Module}}{{.Path}}{{end}}"}, packages...)...).Output()
		require.NoError(t, err)
		return strings.Fields(string(out))
	}
	franzGo := linked("github.com/twmb/franz-go/pkg/kgo", "github.com/twmb/franz-go/pkg/kadm")
	allowed := append(franzGo, module, "github.com/KimMachineGun/automemlimit", "github.com/pbnjay/memory")
	require.Subset(t, allowed, linked(module, module+"/flow/..."))
	require.NotSubset(t, allowed, linked(module+"/cmd/fencectl"), "the check does not notice fencectl's dependencies")

	testKit := linked(module + "/persistencetest")
	for _, path := range []string{"software.sslmate.com/src/go-pkcs12", "github.com/pavlo-v-chernykh/keystore-go/v4", "github.com/youmark/pkcs8", "golang.org/x/oauth2"} {
		require.NotContains(t, testKit, path)
	}
}
