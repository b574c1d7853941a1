package manual

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// processClosure matches the body of a function literal that is passed to ProcessSequentially.
var processClosure = regexp.MustCompile(`(?ms)^\treturn module\.ProcessSequentially\(ctx, func\(order \*kgo\.Record\) error \{(\n.*?^\t\})\)$`)

// functions returns the top-level functions in a Go or Markdown file. A function literal for ProcessSequentially counts as countAtomically.
func functions(t *testing.T, path string) []string {
	text, err := os.ReadFile(path)
	require.NoError(t, err)

	all := regexp.MustCompile(`(?ms)^func .*?^}$`).FindAllString(string(text), -1)
	if closure := processClosure.FindStringSubmatch(string(text)); closure != nil {
		body := strings.ReplaceAll(closure[1], "\n\t", "\n")
		all = append(all, "func countAtomically(module *persistence.Module, order *kgo.Record) error {"+body)
	}
	return all
}

func TestTheProgramsAreThoseOfTheManual(t *testing.T) {
	// Each run needs its own output topic. The sink's peer has a pgx.Tx. A baseline may lack methods of the module.
	asDocumented := strings.NewReplacer("func (f Fold) ", "func ", "f.Output", `"discounts"`, "f.countOrder", "countOrder", "BatchSender", "*postgres.Tx",
		"func (p Payments) ", "func ", "p.Receipts", `"receipts"`, "module Module", "module *persistence.Module")
	copies := make(map[string]string)
	name := func(function string) string { return function[len("func "):strings.Index(function, "(")] }
	for _, f := range functions(t, "programs.go") {
		f = asDocumented.Replace(f)
		copies[name(f)] = f
	}
	documented := make(map[string]bool)
	for _, page := range []string{"README.md", "docs/flows/first-flow.md", "docs/loop/embedding.md", "docs/guides/postgres.md"} {
		for _, f := range functions(t, filepath.Join("..", "..", "..", page)) {
			if copied, ok := copies[name(f)]; ok {
				require.Equal(t, f, copied, "programs.go must have the function %s of %s", name(f), page)
				documented[name(f)] = true
			}
		}
	}
	for name := range copies {
		require.True(t, documented[name], "the manual has no function %s", name)
	}
}
