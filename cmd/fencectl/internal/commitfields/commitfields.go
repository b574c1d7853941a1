// Package commitfields derives the commit metadata for the three commands that replace a service's commits: repartition, reset-time
// and copy-state. It does no I/O.
//
// The commands follow each field's format.Rule. All other commands leave every field unchanged. A new command that replaces commits
// needs its own flags in that rule.
//
// Kafka's own tools drop all fields when they set an offset. Only copy-state accepts the resulting commit.
package commitfields

import (
	"fmt"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/internal/format"
)

// Remove returns encoded metadata without the fields whose rule has the flag reset. It keeps unknown fields.
func Remove(metadata string, reset format.Rule) string {
	return removeIf(metadata, func(rule format.Rule) bool { return rule&reset != 0 })
}

// removeIf keeps the version and unknown fields, which have no rule.
func removeIf(metadata string, isRemoved func(format.Rule) bool) string {
	kept := slices.DeleteFunc(strings.Split(metadata, ";"), func(field string) bool {
		rule, isKnown := format.RuleOf(field)
		return isKnown && isRemoved(rule)
	})
	return strings.Join(kept, ";")
}

// checkKnown returns an error if the library's metadata has a field without a rule. verb says what the command does to a service.
func checkKnown(metadata, verb string) error {
	_, fields, _ := strings.Cut(metadata, ";")
	for field := range strings.SplitSeq(fields, ";") {
		if _, isKnown := format.RuleOf(field); !isKnown {
			return fmt.Errorf("cannot %s a service whose commits have the unknown field %.64q, which would be lost: "+
				"use the fencectl of the service's release", verb, field)
		}
	}
	return nil
}
