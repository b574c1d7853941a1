package stream

import (
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/internal/values/cdc"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/internal/values/jsoncompat"
	"github.com/kafkafence/persistence/stream/internal/definition"
	"github.com/kafkafence/persistence/stream/internal/misread"
)

// logWarnings reports the parts of a job that are right only for some inputs or functions.
func (j *jobGraph) logWarnings(log *slog.Logger) {
	j.missedFields.LogTo(log)

	for topic, codecs := range j.codecs {
		for _, codec := range codecs {
			if codec.MessageAsJSON() != nil {
				log.Warn(messageAsJSON, "topic", topic, "type", codec.ValueType.String())
			}
		}
	}

	for _, s := range j.steps {
		s.logResultDelay(log)
		for _, t := range s.jsonTypes {
			if err := jsoncompat.Check(t); err != nil {
				log.Warn(jsoncompat.Warning, "step", s.Name, "error", err)
			}
		}

		// An AsOf sorts its rows by time, so it can keep an earlier state of a fold that emits out of time order.
		keepsLogOrder := len(s.direct) == 1 && s.source.grace == 0 && s.source.wait == 0
		if s.Kind != definition.KindFold || s.InOrder || keepsLogOrder {
			continue
		}
		for _, link := range s.Links {
			if in := s.receivers[link]; in.isTable {
				log.Warn("a fold with AnyOrder is the table of an AsOf, which keeps the result with the newest time and not the last one; "+
					"if a result depends on earlier events, as a running total does, remove AnyOrder", "step", s.Name, "as_of", in.step.Name)
			}
		}
	}
}

// attachMonitor makes the step's spec show samples of its records and keys to a monitor of misreads.
func (s *step) attachMonitor(spec *call.Spec, monitor *misread.Monitor) {
	s.sampleSources(spec, monitor)
	s.sampleGroupings(spec, monitor)
	s.compareSides(spec, monitor)
}

// sampleSources makes the step's spec show samples of the user's topics to a monitor. It takes events on arrival, because
// with a wrong time they may never be folded.
func (s *step) sampleSources(spec *call.Spec, monitor *misread.Monitor) {
	for _, in := range s.direct {
		codec := in.source.codec
		isTable := s.ReadsOnlyRows()
		document := func(record *kgo.Record) []byte {
			tag := codecs.TagIn(record.Headers)
			hasOtherVersion := tag != "" && tag != string(codecs.Tag(codec, codec.Newest))
			if isTable && hasOtherVersion { // an upgrade may rename its fields
				return nil
			}
			return codec.Document(record.Value)
		}
		sampler := monitor.Sampler(misread.Reader{
			Topic:           in.source.topic,
			Type:            codec.ValueType,
			Document:        document,
			Decode:          codec.SampleDecoder(),
			HasTimeFunction: in.source.timeOf != nil,
			HasAllColumns:   codec.IsDebezium,
			Base64Columns:   codec.Base64Columns,
			Keys:            in.source.keyReaders(),
		})

		if isTable { // a row has no event time, and is folded on arrival
			fold := spec.Fold
			spec.Fold = func(ctx context.Context, k *call.Key, record *kgo.Record) error {
				if sampler.Wants(record) {
					sampler.Examine(record, time.Time{})
				}
				return fold(ctx, k, record)
			}
			continue
		}

		timeOf := spec.Timestamp
		spec.Timestamp = func(record *kgo.Record) (time.Time, any, error) {
			at, decoded, err := timeOf(record)
			if sampler.Wants(record) {
				sampler.Examine(record, at)
			}
			return at, decoded, err
		}
	}
}

// reuseWatcher is a codec whose deletions can name their rows.
type reuseWatcher interface {
	// WatchReusedKeys returns a function that reports whether a record deletes another row than its key has, or nil.
	WatchReusedKeys() func(key, value []byte) bool
}

const reusedKeyWarning = "a deletion has removed another row than it names, so the job lacks rows that the database has; " +
	"a transaction has moved a row to a key that was still in use, as a deferrable primary key allows; " +
	"have the table's rows sent again, with an incremental snapshot or by updating them, and in future move rows only to unused keys"

const infiniteKeyWarning = "a key seems to have an infinite date from Debezium's snapshot; changes of that row have another number for it, " +
	"so the job would keep the old row; use a finite date such as 9999-12-31 in primary keys, and start over with new topics"

// watchCapturedKeys warns of keys that do not identify one row of a database. It is for a step that reads a table's topic. The evidence
// of a reused key is in memory, so a failure would not outlast a restart.
func (s *step) watchCapturedKeys(fold recordFold) recordFold {
	watcher, canWatch := s.source.codec.Info.(reuseWatcher)
	if !canWatch {
		return fold
	}

	deletesOtherRow := watcher.WatchReusedKeys()
	if deletesOtherRow == nil {
		return fold
	}

	var hasSeenInfinity atomic.Bool
	return func(ctx context.Context, k *call.Key, record *kgo.Record, a arrival) error {
		if deletesOtherRow(record.Key, record.Value) {
			warnOfKey(ctx, reusedKeyWarning, record)
		}
		if cdc.HasSnapshotInfinity(record.Key) && !hasSeenInfinity.Swap(true) {
			warnOfKey(ctx, infiniteKeyWarning, record)
		}
		return fold(ctx, k, record, a)
	}
}

func warnOfKey(ctx context.Context, warning string, record *kgo.Record) {
	if p := ownerctx.Handle[persistence.Partition](ctx); p != nil { // a test driver has none
		p.Logger().Warn(warning, "key", fmt.Sprintf("%.100s", cdc.WithoutSchema(record.Key)), "offset", record.Offset)
	}
}

// logDisorder reports an event that a fold in time order takes after it has passed the event's time.
func (s *step) logDisorder(ctx context.Context, record *kgo.Record, a arrival) {
	p := ownerctx.Handle[persistence.Partition](ctx)
	if p == nil { // in a test driver
		return
	}

	delay := utc(a.place).Sub(utc(a.own))
	sources := s.originsByInput()[record.Topic]
	p.Logger().Warn("a fold has taken a delayed event out of time order; to sort such events, "+sources.AdviseRise(sources.RiseFor(delay)),
		"input", record.Topic, "offset", record.Offset, "event_time", utc(a.own), "behind", delay)
}

// longDelay is the wait from which a job could be taken for stuck.
const longDelay = time.Minute

// logResultDelay reports a long wait that is needed, but that the settings of the waiting steps do not show.
func (s *step) logResultDelay(log *slog.Logger) {
	if s.resultDelay < longDelay {
		return
	}
	var later []string
	for _, link := range s.Links {
		later = append(later, s.receivers[link].step.Name)
	}

	log = log.With("step", s.Name, "wait", s.resultDelay)
	switch {
	case s.Kind == definition.KindJoin && later == nil:
		log.Info("events without a partner are emitted only after a wait for the range of their join")
	case s.Kind == definition.KindJoin:
		log.Info("later steps wait for the range of a join, because events without a partner are emitted only then; "+
			"if they need only the pairs, use Join", "later_steps", later)
	case later != nil:
		log.Info("later steps wait for the gap of the sessions, because a session is emitted only then", "later_steps", later)
	}
}
