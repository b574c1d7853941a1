// Package manual tests the README and the pages under docs: their code, links and quoted names.
package manual

import (
	"errors"
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
)

// root is the repository's root. A test changes to it by itself: after a change in TestMain, Go's test cache would
// watch the wrong files.
const root = "../../../"

// snippetImports are the packages that Go code in the manual may use.
var snippetImports = strings.Fields(`bytes cmp context crypto/tls encoding/binary encoding/json errors fmt hash/fnv iter log maps net net/http
	os os/signal slices sort strconv strings sync syscall testing time
	github.com/twmb/franz-go/pkg/kgo github.com/twmb/franz-go/pkg/sasl/scram
	github.com/kafkafence/persistence github.com/kafkafence/persistence/persistencetest
	github.com/kafkafence/persistence/store github.com/kafkafence/persistence/flow github.com/kafkafence/persistence/flow/answers
	github.com/kafkafence/persistence/flow/window github.com/kafkafence/persistence/stream`)

// snippetVariables are the variables that a snippet may use without declaring them.
const snippetVariables = `
var (
	ctx      context.Context
	k        *flow.Key[int]
	reminders flow.Spec[int]
	e        *kgo.Record
	mail     func(*kgo.Record) []byte
	sendMail func(context.Context, *kgo.Record) error
	module   *persistence.Module
	transform func(*kgo.Record) *kgo.Record
	service  persistencetest.Run
	ttl      time.Duration
	db       interface {
		InsertOnce(ctx context.Context, id string, row []byte) error
	}
)`

// fencedBlock matches a Markdown code block, and captures its language and its code.
var fencedBlock = regexp.MustCompile("(?ms)^ *```(.*?)\n(.*?)^ *```$")

// quotedBlock matches a Go block that a comment marks as a copy, and captures the source file and the code.
var quotedBlock = regexp.MustCompile("(?ms)^<!-- compiled in (\\S+) -->\n```go\n(.*?)^```$")

func readText(t *testing.T, file string) string {
	t.Helper()
	text, err := os.ReadFile(file)
	require.NoError(t, err)
	return string(text)
}

// repositoryFiles lists the files with one of the given extensions, outside hidden directories.
func repositoryFiles(t *testing.T, extensions ...string) (files []string) {
	t.Helper()
	require.NoError(t, filepath.WalkDir(".", func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && path != "." && strings.HasPrefix(entry.Name(), "."):
			return filepath.SkipDir
		case slices.Contains(extensions, filepath.Ext(path)):
			files = append(files, filepath.ToSlash(path))
		}
		return nil
	}))
	require.NotEmpty(t, files)
	return files
}

// manualPages lists the Markdown files under docs.
func manualPages(t *testing.T) []string {
	t.Helper()
	return slices.DeleteFunc(repositoryFiles(t, ".md"), func(page string) bool { return !strings.HasPrefix(page, "docs/") })
}

// Every Go block in the README, the changelog and docs must type-check. The complete files
// of a page form one package; any other block is checked alone, as a snippet.
// Every block must name its language, so that none is skipped by accident.
// A block that needs another module's dependencies is compiled there: see quotedBlock.
func TestCodeBlocksCompile(t *testing.T) {
	t.Chdir(root)
	if testing.Short() {
		t.Skip("-short: runs the compiler")
	}
	fset := token.NewFileSet()
	config := types.Config{Importer: importer.ForCompiler(fset, "gc", exportData(t))}
	snippets := 0
	for _, page := range append(manualPages(t), "README.md", "CHANGELOG.md") {
		var program []*ast.File
		text := readText(t, page)
		for _, quote := range quotedBlock.FindAllStringSubmatch(text, -1) {
			require.Contains(t, readText(t, quote[1]), quote[2], "%s differs from %s", page, quote[1])
		}
		for _, block := range fencedBlock.FindAllStringSubmatch(quotedBlock.ReplaceAllString(text, ""), -1) {
			language, code := block[1], block[2]
			require.NotEmpty(t, language, "%s: code block without a language:\n%s", page, code)
			if language != "go" {
				continue
			}
			if strings.HasPrefix(code, "package ") {
				file, err := parser.ParseFile(fset, page, code, 0)
				require.NoError(t, err)
				program = append(program, file)
				continue
			}
			snippets++
			file, err := parseSnippet(fset, code)
			require.NoError(t, err, "%s:\n%s", page, code)
			config.Error = func(err error) {
				// A snippet may have soft errors, such as unused variables and imports.
				if typeErr, _ := errors.AsType[types.Error](err); !typeErr.Soft {
					t.Errorf("%s: %v\n%s", page, typeErr.Msg, code)
				}
			}
			_, _ = config.Check(page, fset, []*ast.File{file}, nil)
		}
		config.Error = func(err error) { t.Error(err) }
		_, _ = config.Check(page, fset, program, nil)
	}
	require.NotZero(t, snippets)
}

// parseSnippet parses code as top-level declarations, or else as a function body.
func parseSnippet(fset *token.FileSet, code string) (*ast.File, error) {
	head := "package page\n"
	for _, path := range snippetImports {
		head += fmt.Sprintf("import %q\n", path)
	}
	head += snippetVariables
	if file, err := parser.ParseFile(fset, "", head+"\n"+code, 0); err == nil {
		return file, nil
	}
	return parser.ParseFile(fset, "", head+"\nfunc _() error {\n"+code+"\npanic(nil)\n}", 0)
}

// exportData compiles snippetImports and returns a lookup for their export data.
func exportData(t *testing.T) importer.Lookup {
	list, err := exec.Command("go", append([]string{"list", "-export", "-deps", "-f", "{{.ImportPath}} {{.Export}}"}, snippetImports...)...).Output()
	require.NoError(t, err)
	files := make(map[string]string)
	for line := range strings.Lines(string(list)) {
		path, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		files[path] = file
	}
	return func(path string) (io.ReadCloser, error) { return os.Open(files[path]) }
}

func TestMarkdownLinksResolve(t *testing.T) {
	t.Chdir(root)
	link := regexp.MustCompile(`\]\(([^)\s]+)\)`)
	inlineCode := regexp.MustCompile("`[^`]*`")
	for _, page := range repositoryFiles(t, ".md") {
		prose := inlineCode.ReplaceAllString(fencedBlock.ReplaceAllString(readText(t, page), ""), "")
		for _, match := range link.FindAllStringSubmatch(prose, -1) {
			if strings.Contains(match[1], "://") {
				continue
			}
			path, anchor, _ := strings.Cut(match[1], "#")
			target := page
			if path != "" {
				target = filepath.Join(filepath.Dir(page), path)
			}
			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s: link to %s: %v", page, match[1], err)
			} else if anchor != "" && !headingAnchors(readText(t, target))[anchor] {
				t.Errorf("%s: link to %s: no such heading", page, match[1])
			}
		}
	}
}

// The index lists the users' pages, and CONTRIBUTING.md those for maintainers.
func TestEachPageIsInItsIndex(t *testing.T) {
	t.Chdir(root)
	usersIndex, maintainersIndex := readText(t, "docs/README.md"), readText(t, "CONTRIBUTING.md")
	for _, page := range manualPages(t) {
		isListedForUsers := strings.Contains(usersIndex, "]("+strings.TrimPrefix(page, "docs/")+")")
		if strings.HasPrefix(page, "docs/internals/") {
			assert.False(t, isListedForUsers, "docs/README.md lists %s, which is for maintainers", page)
			assert.True(t, strings.Contains(maintainersIndex, "]("+page+")"), "CONTRIBUTING.md has no link to %s", page)
		} else if page != "docs/README.md" {
			assert.True(t, isListedForUsers, "docs/README.md has no link to %s", page)
		}
	}
}

// Comments, messages and scripts name pages by their path from the repository's root. They name a section
// by its anchor after the path, or by its title in quotes before it. A path after a colon, as in git show COMMIT:PATH, is in the history.
func TestPagesAndSectionsThatSourcesNameExist(t *testing.T) {
	t.Chdir(root)
	reference := regexp.MustCompile(`(?:"([^"\n]+)" in |^|[^:])\b(docs/[\w/-]+\.md)\b(?:#([\w-]+))?`)
	files := repositoryFiles(t, ".go", ".md", ".tmpl", ".sh", ".yaml", ".yml", ".json", ".txt", ".java", ".mk")
	for _, file := range append(files, "Makefile", ".ci/run", ".ci/full", ".ci/nightly") {
		for _, match := range reference.FindAllStringSubmatch(readText(t, file), -1) {
			title, page, anchor := match[1], match[2], match[3]
			text, err := os.ReadFile(page)
			if err != nil {
				t.Errorf("%s: %v", file, err)
				continue
			}

			if title != "" && !strings.Contains(string(text), "# "+title+"\n") {
				t.Errorf("%s: %s has no section %q", file, page, title)
			}
			if anchor != "" && !headingAnchors(string(text))[anchor] {
				t.Errorf("%s: %s has no section #%s", file, page, anchor)
			}
		}
	}
}

// Pages describe the current product. Only the changelog and the page on formats name a release's commit.
func TestReleaseHashesStayOnTheirPages(t *testing.T) {
	t.Chdir(root)
	releases := findAll(t, `(?m)^\| [\d.]+ \| ([0-9a-f]{7,}) \|`, readText(t, "CHANGELOG.md"))
	for _, page := range repositoryFiles(t, ".md") {
		if page == "CHANGELOG.md" || page == "docs/internals/format.md" {
			continue
		}
		text := readText(t, page)
		for _, release := range releases {
			if hash := release[1]; strings.Contains(text, hash) {
				t.Errorf("%s names release %s; move that text to CHANGELOG.md", page, hash)
			}
		}
	}
}

// On the verification page, a code span of one capitalized word names a test, a scenario or part
// of the API. It must be an identifier or a string in the Go sources. "…" stands for any text.
func TestVerificationPageNamesExistingTests(t *testing.T) {
	t.Chdir(root)
	var names strings.Builder // one per line
	for _, source := range repositoryFiles(t, ".go") {
		file, err := parser.ParseFile(token.NewFileSet(), source, nil, parser.SkipObjectResolution)
		require.NoError(t, err)
		for node := range ast.Preorder(file) {
			switch node := node.(type) {
			case *ast.Ident:
				if node.IsExported() {
					names.WriteString(node.Name + "\n")
				}
			case *ast.BasicLit:
				if node.Kind == token.STRING {
					names.WriteString(strings.Trim(node.Value, `"`) + "\n")
				}
			}
		}
	}
	all := "\n" + names.String()
	spans := regexp.MustCompile("`([A-Z][A-Za-z0-9…]*[a-z][\\w…]*)`").FindAllStringSubmatch(readText(t, "docs/internals/verification.md"), -1)
	require.NotEmpty(t, spans)
	for _, span := range spans {
		if !regexp.MustCompile("\n" + strings.ReplaceAll(span[1], "…", ".*") + "\n").MatchString(all) {
			t.Errorf("docs/internals/verification.md names %s, which does not exist", span[1])
		}
	}
}

// headingAnchors returns the anchors that GitHub generates for a page's headings.
func headingAnchors(markdown string) map[string]bool {
	heading := regexp.MustCompile(`(?m)^#+ (.*)$`)
	punctuation := regexp.MustCompile(`[^\pL\pN _-]`)
	anchors := make(map[string]bool)
	for _, match := range heading.FindAllStringSubmatch(fencedBlock.ReplaceAllString(markdown, ""), -1) {
		base := strings.ReplaceAll(punctuation.ReplaceAllString(strings.ToLower(match[1]), ""), " ", "-")
		anchor := base
		for n := 1; anchors[anchor]; n++ {
			anchor = fmt.Sprintf("%s-%d", base, n)
		}
		anchors[anchor] = true
	}
	return anchors
}

// firstColumnCode returns the code spans in the first column of all tables in markdown.
func firstColumnCode(markdown string) (spans []string) {
	code := regexp.MustCompile("`([^`]+)`")
	for _, cell := range regexp.MustCompile(`(?m)^\|[^|]*`).FindAllString(markdown, -1) {
		for _, match := range code.FindAllStringSubmatch(cell, -1) {
			spans = append(spans, match[1])
		}
	}
	return spans
}

// The configuration page must lead to every Option, and have a row for every franz-go option that the library ignores.
// A rejected option explains itself in its error.
func TestConfigurationPageIsComplete(t *testing.T) {
	t.Chdir(root)
	page := readText(t, "docs/reference/configuration.md")

	var options []string
	sources, err := filepath.Glob("*.go")
	require.NoError(t, err)
	constructor := regexp.MustCompile(`(?m)^func ([A-Z]\w*)\(.*\) Option \{`)
	for _, source := range sources {
		for _, match := range constructor.FindAllStringSubmatch(readText(t, source), -1) {
			options = append(options, match[1])
		}
	}
	require.Contains(t, options, "SnapshotTopic")
	for _, option := range options {
		assert.True(t, strings.Contains(page, "`"+option+"`"), "docs/reference/configuration.md does not name %s", option)
	}

	rows := firstColumnCode(page)
	for _, policy := range kafkaopts.Policies {
		if policy.Treatment == kafkaopts.Overridden {
			assert.True(t, slices.Contains(rows, "kgo."+policy.Name), "docs/reference/configuration.md has no row for kgo.%s", policy.Name)
		}
	}
}

// The doc comments are the only reference for the settings of flows and jobs.
func TestEachSettingHasADocComment(t *testing.T) {
	t.Chdir(root)
	unchecked := map[string]bool{"flow.Spec": true, "flow.Transform": true, "stream.Config": true, "stream.Source": true}
	for _, source := range repositoryFiles(t, ".go") {
		if dir := filepath.Dir(source); dir != "flow" && dir != "stream" {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), source, nil, parser.ParseComments|parser.SkipObjectResolution)
		require.NoError(t, err)

		for node := range ast.Preorder(file) {
			if spec, ok := node.(*ast.TypeSpec); ok && unchecked[file.Name.Name+"."+spec.Name.Name] {
				delete(unchecked, file.Name.Name+"."+spec.Name.Name)
				assertFieldsAreDocumented(t, spec)
			}
		}
	}
	require.Empty(t, unchecked)
}

// assertFieldsAreDocumented accepts a comment on the field itself, or on the previous one if two belong together.
func assertFieldsAreDocumented(t *testing.T, spec *ast.TypeSpec) {
	var comment string
	for _, field := range spec.Type.(*ast.StructType).Fields.List {
		if field.Doc != nil {
			comment = field.Doc.Text()
		}
		for _, name := range field.Names {
			assert.True(t, !name.IsExported() || strings.Contains(comment, name.Name), "%s.%s needs a doc comment", spec.Name, name)
		}
	}
}

// Every fragment in a "Message" column of the troubleshooting page must occur in a string literal of the library or of fencectl.
func TestTroubleshootingQuotesRealMessages(t *testing.T) {
	t.Chdir(root)
	notProduct := regexp.MustCompile(`_test\.go$|^(benchmarks|examples|integration|internal/testing)/`)
	var literals strings.Builder
	for _, source := range slices.DeleteFunc(repositoryFiles(t, ".go"), notProduct.MatchString) {
		file, err := parser.ParseFile(token.NewFileSet(), source, nil, parser.SkipObjectResolution)
		require.NoError(t, err)
		for node := range ast.Preorder(file) {
			if literal, ok := node.(*ast.BasicLit); ok && literal.Kind == token.STRING {
				literals.WriteString(literal.Value)
			}
		}
	}
	table := regexp.MustCompile(`(?m)^\| Message .*\n(\|.*\n)+`)
	fragments := firstColumnCode(strings.Join(table.FindAllString(readText(t, "docs/operate/troubleshooting.md"), -1), ""))
	require.NotEmpty(t, fragments)
	for _, fragment := range fragments {
		if !strings.Contains(literals.String(), fragment) {
			t.Errorf("docs/operate/troubleshooting.md quotes %q, which no message contains", fragment)
		}
	}
}

// The recipe computes its partition counts from those of the sources, which can grow.
func TestTheTerraformRecipeAddsNoPartitions(t *testing.T) {
	recipe := findAll(t, `(?s)resource "kafka_topic" "job" \{.*?\n\}`, readText(t, root+"docs/jobs/running.md"))
	require.Regexp(t, `lifecycle \{\s+ignore_changes = \[partitions\]`, recipe[0][0])
}
