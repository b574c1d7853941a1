package targets

import (
	"go/build"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// This file finds the go test commands of a make target.

const modulePath = "github.com/kafkafence/persistence"

// A command is one call of go test. Its paths are relative to the repository's root.
type command struct {
	dir      string
	packages []string // patterns
	run      *regexp.Regexp
	tags     []string
	short    bool
	nightly  bool
	args     []string // for the test binary

	inContainers bool // it is integration/docker.sh, which runs only the tests that call tier.Docker
}

// dryRun returns the go test commands of the targets, and runs none.
func dryRun(t *testing.T, targets ...string) (commands []command) {
	args := []string{
		"--dry-run",
		"GO=go",
		"JOBS=1",                              // keeps the lines of two targets apart
		"TESTFLAGS=-nightly=$(NIGHTLY_TESTS)", // a dry run does not print the environment
	}
	for line := range strings.Lines(runMake(t, append(args, targets...)...)) {
		if c, isTest := parseCommand(t, line); isTest {
			commands = append(commands, c)
		}
	}
	return commands
}

// testLine matches a shell command of the form [cd DIR &&] [WRAPPER] go test ARGUMENTS.
var testLine = regexp.MustCompile(`^(?:cd (\S+) && )?(?:.* )?go test (.*)`)

// dockerLine matches a call of integration/docker.sh, and captures its package.
var dockerLine = regexp.MustCompile(`PACKAGE=(\S+) integration/docker\.sh`)

var withoutQuotes = strings.NewReplacer(`'`, "", `"`, "")

func parseCommand(t *testing.T, line string) (c command, isTest bool) {
	if match := dockerLine.FindStringSubmatch(line); match != nil {
		return command{packages: []string{path.Join("integration", match[1])}, inContainers: true}, true
	}

	match := testLine.FindStringSubmatch(withoutQuotes.Replace(line))
	if match == nil {
		return c, false
	}
	c.dir = path.Clean(match[1])

	words := strings.Fields(match[2])
	if i := slices.Index(words, "-args"); i >= 0 {
		words, c.args = words[:i], words[i+1:]
	}

	previous := ""
	for _, word := range words {
		switch {
		case previous == "-run":
			var err error
			c.run, err = regexp.Compile(word)
			require.NoError(t, err, line)
		case previous == "-tags":
			c.tags = strings.Split(word, ",")
		case word == "-short":
			c.short = true
		case word == "-nightly=1":
			c.nightly = true
		case strings.HasPrefix(word, "."):
			c.packages = append(c.packages, path.Join(c.dir, word))
		case strings.HasPrefix(word, modulePath):
			c.packages = append(c.packages, path.Clean("."+strings.TrimPrefix(word, modulePath)))
		}
		previous = word
	}

	if c.packages == nil {
		c.packages = []string{c.dir}
	}
	return c, true
}

// runsWhole reports whether the command runs a test, and no mark skips or reduces it.
func (c command) runsWhole(test test) bool {
	lacksNightly := test.marks["Nightly"] && !c.nightly
	lacksFlag := test.flag != "" && !slices.Contains(c.args, "-"+test.flag)
	return c.selects(test) && !c.short && !c.inContainers && !lacksNightly && !lacksFlag
}

// selects reports whether the command compiles a test and starts it.
func (c command) selects(test test) bool {
	hasPackage := slices.ContainsFunc(c.packages, test.isIn)
	hasName := c.run == nil || c.run.MatchString(test.name)
	return hasPackage && hasName && c.compiles(test)
}

// compiles reports whether the command satisfies the build constraints of a test's file. The checks run on Linux.
func (c command) compiles(test test) bool {
	context := build.Default
	context.GOOS = "linux"
	context.BuildTags = c.tags
	context.OpenFile = test.open

	matches, err := context.MatchFile(path.Split(test.file))
	return matches && err == nil
}
