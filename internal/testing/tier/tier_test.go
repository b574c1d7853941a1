package tier

import (
	"flag"
	"os/exec"
	"strconv"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// skipRecorder records a skip instead of ending the test.
type skipRecorder struct {
	testing.TB
	skipped bool
}

func (r *skipRecorder) Skip(...any) { r.skipped = true }

func TestWhichRunsSkipATest(t *testing.T) {
	setShort := func(short bool) { require.NoError(t, flag.Set("test.short", strconv.FormatBool(short))) }
	defer setShort(testing.Short())

	for name, c := range map[string]struct {
		mark          func(testing.TB)
		short         bool
		long, nightly string
		skipped       bool
	}{
		"long":                        {mark: Long},
		"long with -short":            {mark: Long, short: true, skipped: true},
		"long with -short on request": {mark: Long, short: true, long: "1"},
		"nightly":                     {mark: Nightly, long: "1", skipped: true},
		"nightly on request":          {mark: Nightly, nightly: "1"},
	} {
		setShort(c.short)
		t.Setenv("LONG_TESTS", c.long)
		t.Setenv("NIGHTLY_TESTS", c.nightly)

		recorder := &skipRecorder{TB: t}
		c.mark(recorder)
		assert.Equal(t, c.skipped, recorder.skipped, name)
	}
}

var _ = flag.Bool("requested", false, "a flag for the test of OptIn")

func TestOptInNeedsItsFlag(t *testing.T) {
	for _, requested := range []bool{true, false} {
		require.NoError(t, flag.Set("requested", strconv.FormatBool(requested)))

		recorder := &skipRecorder{TB: t}
		OptIn(recorder, "requested")
		assert.Equal(t, !requested, recorder.skipped)
	}
}

func TestTheScriptFindsMarkedTests(t *testing.T) {
	if _, err := exec.LookPath("bash"); err != nil {
		t.Skip("tools/marked.sh was NOT tested: install bash")
	}
	find := func(mark string) (string, error) {
		output, err := exec.Command("bash", "../../../tools/marked.sh", mark, "./testdata/marked").CombinedOutput()
		return string(output), err
	}

	pattern, err := find("Race")
	require.NoError(t, err, pattern)
	assert.Equal(t, "^(TestOnOneLine|TestWithTwoMarks)$\n", pattern)

	message, err := find("Docker")
	assert.Error(t, err)
	assert.Contains(t, message, "no test calls tier.Docker")

	message, err = find("Explore")
	assert.Error(t, err)
	assert.Contains(t, message, "call tier.Explore in the test function itself")
}
