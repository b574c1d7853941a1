package kit

import (
	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
)

// Mismatches returns the kinds of an inspection's findings.
func Mismatches(inspection inspect.Result) (all []persistence.Mismatch) {
	for _, f := range inspection.Findings {
		all = append(all, persistence.Mismatch(f.Mismatch))
	}
	return all
}
