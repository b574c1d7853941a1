package marked

import (
	"testing"

	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestOnOneLine(t *testing.T) { tier.Race(t) }

func TestWithoutAMark(t *testing.T) {
	// tier.Race(t)
}

func TestWithTwoMarks(t *testing.T) {
	tier.Explore(t)
	tier.Race(t)
}

func helper(t *testing.T) {
	tier.Explore(t)
}
