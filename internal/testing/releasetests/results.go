package main

import (
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
)

// testID names a test or subtest. With an empty name, it names the package.
type testID struct {
	dir  string // the release, followed by the package's directory
	name string
}

func (id testID) String() string { return strings.TrimSpace(id.dir + " " + id.name) }

func (id testID) release() string {
	release, _, _ := strings.Cut(id.dir, "/")
	return release
}

func (id testID) topLevel() testID {
	id.name, _, _ = strings.Cut(id.name, "/")
	return id
}

// contains reports whether other is id or one of its tests or subtests.
func (id testID) contains(other testID) bool {
	return id.dir == other.dir && (id.name == "" || strings.HasPrefix(other.name+"/", id.name+"/"))
}

type result struct {
	action string // pass, fail or skip; empty if the test started but did not end
	output strings.Builder
}

func (r *result) failed() bool { return r.action != "pass" && r.action != "skip" }

type results map[testID]*result

// readResults reads the output of go test -json.
func readResults(r io.Reader) (results, error) {
	all := results{}
	for events := json.NewDecoder(r); events.More(); {
		var e struct {
			Action, Package, Test, Output string
			Elapsed                       float64
		}
		if err := events.Decode(&e); err != nil {
			return nil, fmt.Errorf("reading the output of go test: %w", err)
		}
		if e.Package == "" { // compiler output
			fmt.Print(e.Output)
			continue
		}
		id := testID{strings.TrimPrefix(e.Package, extractedModule+"/"), e.Test}
		if all[id] == nil {
			all[id] = &result{}
		}
		switch e.Action {
		case "output":
			all[id].output.WriteString(e.Output)
		case "pass", "fail", "skip":
			all[id].action = e.Action
			if *verbose {
				fmt.Printf("%s %.1fs %v\n", e.Action, e.Elapsed, id)
			}
		}
	}
	return all, nil
}

// problems describes each result that contradicts the intended differences.
func (all results) problems(selected []testID, differences []difference) (problems []string) {
	for _, d := range differences {
		if problem := all.checkStillFails(d); problem != "" {
			problems = append(problems, problem)
		}
	}
	for _, id := range selected {
		// An example without expected output is only compiled.
		if all[id] == nil && (strings.HasPrefix(id.name, "Test") || all[testID{dir: id.dir}] == nil) {
			problems = append(problems, fmt.Sprintf("%v did not run", id))
		}
	}
	for id := range all {
		problems = append(problems, all.unintendedFailures(id, differences)...)
	}
	slices.Sort(problems)
	return slices.Compact(problems)
}

// checkStillFails describes a difference whose assertions do not fail. It returns "" if one fails, or if the
// difference's tests were all skipped.
func (all results) checkStillFails(d difference) string {
	found, skipped := false, true
	for id, r := range all {
		isParent := id.dir == d.test.dir && strings.HasPrefix(d.test.name, id.name+"/")
		if isParent && r.action == "skip" {
			return ""
		}
		if !d.appliesTo(id) {
			continue
		}
		if slices.ContainsFunc(all.assertions(id), func(a assertion) bool { return slices.Contains(d.assertions, a.name) }) {
			return ""
		}
		found = true
		skipped = skipped && r.action == "skip"
	}
	switch {
	case !found:
		return fmt.Sprintf("%v is an intended difference, but no such test ran", d)
	case !skipped:
		return fmt.Sprintf("%v is an intended difference, but does not fail", d)
	}
	return ""
}

// unintendedFailures describes the failures of id itself, without its subtests, that are not among the differences.
func (all results) unintendedFailures(id testID, differences []difference) (problems []string) {
	r := all[id]
	if !r.failed() {
		return nil
	}

	assertions := all.assertions(id)
	for _, a := range assertions {
		if !slices.ContainsFunc(differences, func(d difference) bool { return d.appliesTo(id) && slices.Contains(d.assertions, a.name) }) {
			problems = append(problems, fmt.Sprintf("%v failed:\n%s\nIf that is intended, add this line to differences.txt:\n%v %s\n", id, head(a.text), id, a.name))
		}
	}

	output := r.output.String()
	if at := crash.FindStringIndex(output); at != nil {
		return append(problems, fmt.Sprintf("%v failed:\n%s", id, head(output[at[0]:])))
	}
	unexplained := len(assertions) == 0 && !all.hasFailureWithin(id)
	if r.action != "fail" || unexplained {
		return append(problems, fmt.Sprintf("%v failed:\n%s", id, tail(output)))
	}
	return problems
}

// assertions returns the failed assertions of id itself, without its subtests.
func (all results) assertions(id testID) []assertion {
	if !all[id].failed() {
		return nil
	}
	return failedAssertions(id.release(), all[id].output.String())
}

// hasFailureWithin reports whether a failed test or subtest of id accounts for id's own failure.
func (all results) hasFailureWithin(id testID) bool {
	for other, r := range all {
		if other != id && id.contains(other) && r.failed() {
			return true
		}
	}
	return false
}

// excerptLines limits the output that a problem quotes.
const excerptLines = 20

func head(text string) string {
	lines := strings.Split(text, "\n")
	return strings.Join(lines[:min(len(lines), excerptLines)], "\n")
}

func tail(text string) string {
	lines := strings.Split(text, "\n")
	return strings.Join(lines[max(0, len(lines)-excerptLines):], "\n")
}
