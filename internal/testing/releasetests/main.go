// Command releasetests runs the public-API tests of earlier releases against the code in the working tree.
//
// Usage, in the repository's root:
//
//	go run ./internal/testing/releasetests [-all] [-list] [-run REGEXP] RELEASE...
//
// It takes the tests from the git history. Only the assertions in differences.txt may fail, and they must.
// List the releases oldest first.
package main

import (
	_ "embed"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

//go:embed differences.txt
var differencesText string

var (
	all      = flag.Bool("all", false, "run without -short, and include slow or unreliable tests, and those that a newer release or the working tree has too, apart from names and messages")
	only     = flag.String("run", "", "run only the tests whose `RELEASE/DIRECTORY TestName` matches this regular expression")
	parallel = flag.String("parallel", "6", "tests of one package that run at once")
	packages = flag.String("p", "4", "packages that run at once")
	list     = flag.Bool("list", false, "print the selected tests instead of running them")
	verbose  = flag.Bool("v", false, "print the result and duration of each test")
)

func main() {
	flag.Parse()
	if err := run(flag.Args()); err != nil {
		fmt.Fprintf(os.Stderr, "release-tests: %v\n", err)
		os.Exit(1)
	}
}

func run(releases []string) error {
	filter, err := regexp.Compile(*only)
	if err != nil {
		return fmt.Errorf("-run: %w", err)
	}
	differences, err := parseDifferences(differencesText)
	if err != nil {
		return err
	}
	releases = slices.DeleteFunc(releases, func(release string) bool {
		if exec.Command("git", "cat-file", "-e", release+"^{commit}").Run() == nil {
			return false
		}
		fmt.Printf("release-tests: the tests of %s were NOT run, because this clone does not have it; run git fetch --unshallow\n", release)
		return true
	})
	covered, err := countFingerprints(".")
	if err != nil {
		return err
	}
	tests := selection{filter: filter, all: *all, differences: differences, covered: covered}
	expected := slices.DeleteFunc(slices.Clone(differences), func(d difference) bool {
		return !slices.Contains(releases, d.test.release()) || !tests.mayRun(d.test.topLevel())
	})

	work, err := os.MkdirTemp("", "releasetests")
	if err != nil {
		return err
	}
	defer os.RemoveAll(work)
	var selected []testID
	for _, release := range slices.Backward(releases) {
		selects := tests.nextRelease()
		err := extract(release, work, func(id testID, fingerprint string) bool {
			if !selects(id, fingerprint) {
				return false
			}
			selected = append(selected, id)
			return true
		})
		if err != nil {
			return fmt.Errorf("extracting %s: %w", release, err)
		}
	}
	if *list {
		for _, id := range selected {
			fmt.Println(id)
		}
		return nil
	}

	results, err := runTests(work, selected)
	if err != nil {
		return err
	}
	if problems := results.problems(selected, expected); len(problems) > 0 {
		fmt.Println(strings.Join(problems, "\n"))
		return errors.New("programs of an earlier release may break; repair that, or list an intended difference in internal/testing/releasetests/differences.txt")
	}
	fmt.Printf("release-tests: ran %d tests of %v; %d intended differences\n", len(selected), releases, len(expected))
	return nil
}

// runTests runs the packages of the selected tests, which are below work. A workspace joins them with the working
// tree, so that the build cache already has the library.
func runTests(work string, selected []testID) (results, error) {
	if len(selected) == 0 {
		return nil, nil
	}
	root, err := os.Getwd()
	if err != nil {
		return nil, err
	}
	var dirs []string
	modules := []string{work, root}
	for _, id := range selected {
		if slices.Contains(dirs, "./"+id.dir) {
			continue
		}
		dirs = append(dirs, "./"+id.dir)
		nested := filepath.Join(root, strings.TrimPrefix(id.dir, id.release()))
		if _, err := os.Stat(filepath.Join(nested, "go.mod")); err == nil && !slices.Contains(modules, nested) {
			modules = append(modules, nested)
		}
	}
	goCommand := func(args ...string) *exec.Cmd {
		cmd := exec.Command("go", args...)
		cmd.Dir, cmd.Stderr = work, os.Stderr
		// -short is only meant to reduce the seeds, so a release's tests that call tier.Long run too.
		cmd.Env = append(os.Environ(), "GOWORK="+filepath.Join(work, "go.work"), "LONG_TESTS=1")
		return cmd
	}
	for name, content := range map[string]string{"go.mod": "module " + extractedModule + "\n\ngo 1.27.0\n", "wording/wording.go": wordingPackage} {
		if err := writeFile(filepath.Join(work, name), []byte(content)); err != nil {
			return nil, err
		}
	}
	if err := goCommand(append([]string{"work", "init"}, modules...)...).Run(); err != nil {
		return nil, fmt.Errorf("go work init: %w", err)
	}
	cmd := goCommand(append([]string{"test", "-json", "-vet=off", "-count=1", "-timeout=15m", "-p", *packages, "-parallel", *parallel, fmt.Sprint("-short=", !*all)}, dirs...)...)
	events, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return nil, err
	}
	results, err := readResults(events)
	_ = cmd.Wait() // the intended differences make go test fail
	return results, err
}
