package main

import (
	"fmt"
	"strings"
)

// difference is a line of differences.txt: at least one of the assertions fails in the test on purpose.
type difference struct {
	test       testID // one * in the name of a subtest stands for any text
	assertions []string
}

func (d difference) String() string { return d.test.String() + " " + strings.Join(d.assertions, " ") }

func (d difference) appliesTo(id testID) bool {
	if prefix, suffix, ok := strings.Cut(d.test.name, "*"); ok {
		rest, hasPrefix := strings.CutPrefix(id.name, prefix)
		return id.dir == d.test.dir && hasPrefix && strings.HasSuffix(rest, suffix)
	}
	return id == d.test
}

// parseDifferences reads paragraphs that each have a reason, as comment lines, and then one difference per line.
func parseDifferences(text string) (differences []difference, _ error) {
	hasReason := false
	for line := range strings.Lines(text) {
		switch fields := strings.Fields(line); {
		case len(fields) == 0:
			hasReason = false
		case strings.HasPrefix(line, "#"):
			hasReason = true
		case len(fields) < 3 || !hasReason:
			return nil, fmt.Errorf("differences.txt: %q: want RELEASE/DIRECTORY TestName ASSERTION..., below a comment that gives the reason", line)
		default:
			differences = append(differences, difference{testID{fields[0], fields[1]}, fields[2:]})
		}
	}
	return differences, nil
}
