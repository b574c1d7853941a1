package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

const (
	// watermarkTimeout is twice the interval at which a sender repeats its time while the link grows.
	watermarkTimeout = time.Minute

	// keptBytes is how much a purge keeps of the processed records of a link: at least this, and about three times
	// as much at most. With small events, that is more than format.RecallOffsets of them.
	keptBytes = 4 << 20
	// measuredOffsets is the fewest new offsets that are worth reading for their size, so that a quiet link is rarely read.
	measuredOffsets = 64
)

// Purger purges links. The zero value is ready for use, by one goroutine at a time.
type Purger struct {
	sizes map[linkPartition]sizeTracker
	ages  map[linkPartition]ageTracker
}

type linkPartition struct {
	topic string
	id    int32
}

// sizeTracker tracks the size of a partition's processed records. Kafka has no request for that, so they are read, each at most once.
type sizeTracker struct {
	keepFrom int64 // at least keptBytes follow this offset, unless it is 0
	from, to int64 // the offsets that bytes counts; from is the next keepFrom
	bytes    int
}

// add accounts for the records from g.to to before end. If bytes has reached keptBytes, it counts only those from first on.
func (g sizeTracker) add(first, end int64, bytes int) sizeTracker {
	switch {
	case bytes >= keptBytes:
		return sizeTracker{keepFrom: first, from: end, to: end}
	case g.bytes+bytes >= keptBytes:
		return sizeTracker{keepFrom: g.from, from: end, to: end}
	}
	return sizeTracker{keepFrom: g.keepFrom, from: g.from, to: end, bytes: g.bytes + bytes}
}

func (p *Purger) firstOffsetToKeep(ctx context.Context, cl *kgo.Client, at linkPartition, link Link, committed int64) (int64, error) {
	bySize, err := p.keepFromBySize(ctx, cl, at, link, committed)
	if err != nil || link.Bounded {
		return bySize, err
	}

	byAge, err := p.keepFromByAge(ctx, cl, at, link, bySize, committed)
	if err != nil {
		return 0, fmt.Errorf("expiring the old events of partition %d: %w", at.id, err)
	}
	return max(bySize, byAge), nil
}

// keepFromBySize returns the first offset to keep so that a new owner can still read back the most recent processed
// records. It reads the newly committed records, and keeps track of their size in p.sizes.
func (p *Purger) keepFromBySize(ctx context.Context, cl *kgo.Client, at linkPartition, link Link, committed int64) (int64, error) {
	byOffsets := committed - format.RecallOffsets

	// With packs, that many offsets could hold 1 GiB, so their size limits them too.
	g := p.sizes[at]
	if committed < g.to { // a tool has moved the offset back
		g = sizeTracker{}
	}
	if committed-g.to >= measuredOffsets {
		first, bytes := committed, 0
		err := cursor.ReadBack(ctx, cl, at.topic, at.id, max(g.to, byOffsets), committed, func(r *kgo.Record) bool {
			first = r.Offset
			bytes += len(r.Key) + len(r.Value)
			return bytes < keptBytes
		})
		if err != nil {
			return 0, fmt.Errorf("reading partition %d for its size: %w", at.id, err)
		}
		g = g.add(first, committed, bytes)
	}

	if p.sizes == nil {
		p.sizes = make(map[linkPartition]sizeTracker)
	}
	p.sizes[at] = g

	// A quiet sender does not repeat a time that is in the tail.
	byBytes := min(g.keepFrom, committed-link.tailLength())
	return max(byOffsets, byBytes), nil
}

// Purge deletes the records that its receiver has processed from some partitions of a link, apart from those that flows still read.
func (p *Purger) Purge(ctx context.Context, cl *kgo.Client, topic string, link Link, partitions []int32) error {
	committed, err := wire.FetchOffsets(ctx, cl, link.Group)
	if err = cmp.Or(err, committed.Error()); err != nil {
		return err
	}

	adm := kadm.NewClient(cl)
	starts, err := adm.ListStartOffsets(ctx, topic)
	if err != nil {
		return err
	}

	var deleteBefore kadm.Offsets
	var errs []error
	for _, id := range partitions {
		start := starts[topic][id]
		if start.Err != nil {
			errs = append(errs, start.Err)
			continue
		}

		keepFrom, err := p.firstOffsetToKeep(ctx, cl, linkPartition{topic, id}, link, committed[topic][id].At)
		mayDelete := err == nil && keepFrom > start.Offset

		// Senders look for their earlier times only in partition 0, so that must keep one of each.
		if mayDelete && id == 0 && !link.Untimed {
			mayDelete, err = awaitWatermarks(ctx, cl, topic, keepFrom)
		}
		errs = append(errs, err)
		if mayDelete {
			deleteBefore.AddOffset(topic, id, keepFrom, -1)
		}
	}

	deleted, err := adm.DeleteRecords(ctx, deleteBefore)
	err = cmp.Or(err, deleted.Error())
	isLeftToRetention := err != nil && link.Expires && forbidsDeletion(ctx, cl, err) && !isKeptForever(ctx, cl, topic)
	if !isLeftToRetention {
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// forbidsDeletion reports whether DeleteRecords has failed with err because the cluster denies or lacks that request.
func forbidsDeletion(ctx context.Context, cl *kgo.Client, err error) bool {
	if errdefs.IsDenied(err) || errdefs.IsAny(err, kerr.PolicyViolation, kerr.UnsupportedVersion) {
		return true
	}

	isSupported, err := supports(ctx, cl, kmsg.DeleteRecords)
	return err == nil && !isSupported
}

// isKeptForever reports whether a link is known to have unlimited retention, as it has if it predates the job's limit.
func isKeptForever(ctx context.Context, cl *kgo.Client, link string) bool {
	settings, err := wire.SettingsOf(ctx, cl, link)
	return err == nil && settings["retention.ms"] == "-1"
}

// awaitWatermarks returns true once partition 0 of a link has a watermark from each source partition at or after an
// offset, and false if the link ends first. An added source partition takes its first time from there.
func awaitWatermarks(ctx context.Context, cl *kgo.Client, link string, offset int64) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, watermarkTimeout)
	defer cancel()

	seen, partitions := make(map[string]bool), 1
	err := scan(ctx, cl, link, offset, true, func(r *kgo.Record) bool {
		for _, h := range r.Headers {
			if r.Key != nil { // an event
				break
			}

			// A bounded run has ended the link, so no further watermark will come.
			if h.Key == "flow.end" {
				return false
			}
			if fields := strings.Split(string(h.Value), ","); h.Key == "flow.watermark" && len(fields) >= 4 { // SOURCE,PARTITION,PARTITIONS,TIME
				n, _ := strconv.Atoi(fields[2])
				seen[fields[1]], partitions = true, max(partitions, n)
			}
		}
		return len(seen) < partitions
	})
	if err != nil {
		return false, fmt.Errorf("keeping partition 0, because only %d of its sender's %d partitions have announced their time since offset %d: %w", len(seen), partitions, offset, err)
	}
	return len(seen) >= partitions, nil
}
