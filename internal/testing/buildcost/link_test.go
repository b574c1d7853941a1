package buildcost

import (
	"os"
	"os/exec"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"
)

// methodLookup matches a reference to a function that looks up arbitrary methods by reflection, in the linker's dependency graph.
var methodLookup = regexp.MustCompile(`(?m)^.* -> .* <ReflectMethod>$`)

// One such function makes the linker keep the exported methods of all reachable types. A struct that embeds reflect.Type has one.
func TestTheLinkerDropsTheUnusedMethodsOfAJob(t *testing.T) {
	if testing.Short() {
		t.Skip("-short: runs the linker")
	}

	graph, err := exec.Command("go", "build", "-ldflags=-dumpdep", "-o", os.DevNull, "./testdata/job").CombinedOutput()
	require.NoError(t, err, "%.4000s", graph)

	require.True(t, regexp.MustCompile(`main\.main -> `).Match(graph), "the linker's output was not understood")
	require.Empty(t, string(methodLookup.Find(graph)))
}
