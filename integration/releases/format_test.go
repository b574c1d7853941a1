package releases

import (
	"fmt"
	"strings"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/kafkafence/persistence/internal/testing/subprocess"
)

// testFormatSwitch switches a release's job that has waiting events and unread links. The release must then refuse it by each of
// its three marks: the definition, the commits and the position records.
func testFormatSwitch(d *deployment, old, current, errorWithoutOffsets string) {
	d.interruptJob(d.start(old))
	d.finishJob(d.start(current, "-format", "2"))
	d.requireJobState("ranks", 0, storedHeader{"a ledger", "flow.codec", "entry flow:ledger "})

	d.produce() // so that a member which runs has something to get wrong
	d.requireRefusal("has a definition in format 2", old)

	_, err := kadm.NewClient(d.Admin).DeleteTopic(d.Ctx, "job.definition")
	require.NoError(d, err)
	d.requireRefusal("job format 2: upgrade the library", old, "-restore")

	d.expireJobOffsets()
	d.requireRefusal(errorWithoutOffsets, old)

	d.finishJob(d.start(current, "-format", "2"))
}

// requireRefusal runs a member until it has logged the given text.
func (d *deployment) requireRefusal(text, binary string, flags ...string) {
	d.Helper()
	cmd := d.command(binary, d.program, flags...)
	stdin, err := cmd.StdinPipe()
	require.NoError(d, err)

	refused := false
	cmd.Stderr = subprocess.Lines(func(line string) {
		fmt.Fprintln(d.Output(), line)
		if !refused && strings.Contains(line, text) {
			refused = true
			assert.NoError(d, stdin.Close())
		}
	})
	_ = subprocess.StartInTest(d, cmd).Wait() // a member that refuses only its partitions stops without an error
	require.True(d, refused, "the member has not logged %q", text)
}
