package releases

import (
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/link/pack"
)

// This file hands a job over while its topics hold positions, timer records, the state of a CoPartitioned step, dead letters that name
// their steps, and redriven records.

func testShop(t *testing.T, old, current version) {
	deploy(t, "shop", "upgrade and rollback in mid-run", func(d *deployment) {
		d.interruptShop(d.start(old.member))
		d.interruptShop(d.start(current.member))
		d.serveShop(old)
	})
	deploy(t, "shop", "upgrade and rollback with expired offsets", func(d *deployment) {
		d.interruptShop(d.start(old.member))
		d.expireJobOffsets()
		d.interruptShop(d.start(current.member))
		d.expireJobOffsets()
		d.serveShop(old)
	})
	deployBothWays(t, "shop", "an interrupted redrive", old, current, func(d *deployment, from, to version) {
		d.interruptRedrive(from)
		d.finishRedrive(to)
	})
	deploy(t, "shop", "one group", func(d *deployment) { testRollingDeploy(d, old.member, current.member) })
}

const (
	redriveReader = "job.redrive.reader"
	// lettersLeft is so low that the replayed letters include some of each step.
	lettersLeft = 2
)

// interruptRedrive leaves dead letters in three stages: processed, replayed but unread, and not yet replayed.
func (d *deployment) interruptRedrive(v version) {
	d.Helper()
	lettersPerRound := 3 * len(keys)
	d.serveShop(v)
	d.redrive(v, lettersPerRound)
	d.serveShop(v)

	replayed := lettersPerRound - lettersLeft
	d.redrive(v, replayed, "--max", fmt.Sprint(replayed))
	d.requireUnreadHeader(redriveReader, "job.redrive", "stream.consumers")
	d.requireUnreadHeader("job.linked", jobLink{"linked", "in", d.jobSource()}.topic(), "stream.redrive")
	d.requireUnreadHeader("job.direct", d.Input, "stream.redrive")
}

// finishRedrive checks that each dead letter takes effect once.
func (d *deployment) finishRedrive(v version) {
	d.Helper()
	// Without their offsets, the command has only job.redrive to tell what is done, and the reader only job.redrive-state.
	d.deleteGroups(redriveReader)
	d.redrive(v, lettersLeft, "--group", "unused")
	d.serveShop(v)
}

// createShopTopics adds the second source. It also turns retention off, or fencectl would refuse to replay the old events.
func (d *deployment) createShopTopics() {
	d.Helper()
	d.CreateTopic(paymentsTopic, partitions, nil)

	forever := []kadm.AlterConfig{{Name: "retention.ms", Value: new("-1")}}
	responses, err := kadm.NewClient(d.Admin).AlterTopicConfigs(d.Ctx, forever, d.Input, paymentsTopic, "out")
	for _, r := range responses {
		err = errors.Join(err, r.Err)
	}
	require.NoError(d, err)
}

// serveShop runs a member for two rounds, which gives all that it has inherited its results.
func (d *deployment) serveShop(v version) {
	d.Helper()
	m := d.start(v.member, "-repaired", fmt.Sprint(d.redriven))
	d.process(2)
	m.stop()
	d.check()
}

// redrive replays the dead letters of the rounds so far, and checks how many that were.
func (d *deployment) redrive(v version, want int, flags ...string) {
	d.Helper()
	d.redriveTopic("job.dead-letters", v, want, flags...)
}

func (d *deployment) redriveTopic(topic string, v version, want int, flags ...string) {
	d.Helper()
	args := append([]string{"redrive", "--brokers", strings.Join(d.Brokers, ","), "--topic", topic}, flags...)
	out, err := exec.CommandContext(d.Ctx, v.fencectl, args...).CombinedOutput()
	require.NoError(d, err, "%s", out)
	require.Regexp(d, fmt.Sprintf(`\b%d replayed`, want), string(out))
	d.redriven = d.rounds
}

// orderLinks returns the links that carry the orders.
func (d *deployment) orderLinks() []jobLink {
	source := d.jobSource()
	return []jobLink{{"linked", "in", source}, {"counts", "in", source}, {"paid", "left", source}, {"alarms", "in", source}}
}

// interruptShop lets the only member catch up, and stops it with a round of orders in its links. It checks what is stored.
func (d *deployment) interruptShop(m *member) {
	d.Helper()
	d.process(2)

	release := d.holdLinks(d.orderLinks()...)
	d.produce()
	d.awaitInput()
	m.stop()
	release()

	for id := range d.Partitions {
		for _, link := range d.orderLinks() {
			d.requireUnreadEvents(link, id)
		}
		for _, step := range []jobStep{d.jobSource(), "source-" + paymentsTopic, "linked", "direct", "counts", "paid", "alarms"} {
			d.requireJobState(step, id, storedHeader{"a position", "persistence.commit", "persistence:1;"})
		}
		d.requireJobState("alarms", id, storedHeader{"timer records", "flow.codec", "entry flow:waiting string timer/1"})
		d.requireJobState("direct", id, storedHeader{"offsets of a second source", "flow.sources", "="})
		require.Positive(d, d.committedOffset("job.direct", paymentsTopic, id), "the CoPartitioned step reads the source itself")
	}
}

// requireUnreadShiftedOrders checks that the last round's delayed orders wait in each link, with their partition's time.
func (d *deployment) requireUnreadShiftedOrders() {
	d.Helper()
	partitionTime := shopTime(d.rounds).UnixMilli()
	for _, link := range d.orderLinks() {
		unread := d.unread(link.receiver.group(), link.topic())
		for _, key := range keys {
			order := fmt.Sprint(key, d.rounds, "-delayed")
			i := slices.IndexFunc(unread, func(r *kgo.Record) bool { return headerOf(r, "id") == order })
			require.NotEqual(d, -1, i, "%s is unread in %s", order, link.topic())

			require.Equal(d, fmt.Sprint(partitionTime, ",", partitionTime), headerOf(unread[i], "flow.rekeyed"), "%s in %s", order, link.topic())
			if link.receiver == "paid" { // only a join is told the order's own time
				require.Equal(d, fmt.Sprint(orderDelay.Milliseconds()), headerOf(unread[i], "stream.shift"), order)
			}
		}
	}
}

func (d *deployment) requireUnreadHeader(group, topic, header string) {
	d.Helper()
	hasHeader := func(r *kgo.Record) bool { return headerOf(r, header) != "" }
	require.True(d, slices.ContainsFunc(d.unpack(d.unread(group, topic)), hasHeader), "%s has an unread record with the header %s", topic, header)
}

// unread returns the records of a topic from a group's committed offsets on.
func (d *deployment) unread(group, topic string) (records []*kgo.Record) {
	d.Helper()
	for partition := range int32(d.PartitionsOf(topic)) {
		committed := d.committedOffset(group, topic, partition)
		for _, r := range d.Read(topic, partition) {
			if r.Offset >= committed {
				records = append(records, r)
			}
		}
	}
	return records
}

// unpack replaces each pack with its events.
func (d *deployment) unpack(records []*kgo.Record) (events []*kgo.Record) {
	d.Helper()
	for _, r := range records {
		unpacked, err := pack.Unpack(r)
		require.NoError(d, err)
		events = append(events, unpacked...)
	}
	return events
}
