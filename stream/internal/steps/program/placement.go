package program

import (
	"bytes"
	"errors"
	"fmt"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/engine/eventtime/arrival"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/stream/internal/deploy"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/graph/eventtime"
	"github.com/kafkafence/persistence/stream/internal/records/untyped"
)

// checkPlacement fails for an arriving record that contradicts CoPartitioned. Otherwise it returns the record's
// value, if the value has been decoded. The engine retries a transient error, and ends the flow on any other error,
// even with dead letters.
func checkPlacement(s *graph.Step, record *kgo.Record, at int64, decoded any, partitions int) (any, error) {
	in := untyped.Input{Record: record, EventTime: untyped.UTC(at), Decoded: decoded}
	problem, err := misplacement(s, &in, partitions)
	if problem != "" {
		return nil, fmt.Errorf("%w: %s; %s", placement.ErrNotCopartitioned, problem, deploy.StartOverWithLinks)
	}
	if errors.Is(err, persistence.ErrTransient) {
		return nil, err
	}
	return in.Decoded, nil // the fold gets any other error too
}

// misplacement says how a record contradicts CoPartitioned, or returns "". A record that yields no event
// contradicts nothing. The error comes from the user's functions. If misplacement needs the value, it sets
// in.Decoded.
func misplacement(s *graph.Step, in *untyped.Input, partitions int) (problem string, err error) {
	record := in.Record
	input := s.DirectInputOf(record.Topic)
	expected := int(record.Partition)
	if partitions > 1 && len(record.Key) > 0 {
		expected = s.PartitionerFunc(record.Key, partitions)
	}

	// Only a key from By needs the event to be checked. The step folds neither a replay for other steps nor a
	// test driver's AdvanceTo.
	complies := expected == int(record.Partition) && !input.ComputesKey
	if complies || eventtime.IsForOtherSteps(s, record) || eventtime.IsAdvanceRecord(record) {
		return "", nil
	}

	if arrival.RangeOf(record).Exists() { // the user's functions must not see that header
		in.Record = new(*record)
		in.Headers = eventtime.UserHeaders(record.Headers)
	}

	// A filter may drop the event, and By may return another key, so the user's functions must run.
	key, keep := record.Key, false
	err = usercode.Guard(func() error {
		original, _, err := input.Source.Read(*in)
		if err != nil {
			return err
		}
		in.Decoded = original.Value // so that the fold need not decode it again

		e, kept, err := input.Read(*in)
		key, keep = e.Key, kept
		return err
	})
	switch {
	case err != nil || !keep:
		return "", err
	case !bytes.Equal(key, record.Key):
		problem = fmt.Sprintf("but By returns %.100q for its event", key)
	case expected != int(record.Partition):
		problem = fmt.Sprintf("which partitioner %s puts in partition %d of %d (%s)", s.Partitioner, expected, partitions, guessMisplacementCause(record, partitions))
	default:
		return "", nil
	}
	return fmt.Sprintf("offset %d in partition %d of topic %s has the key %.100q, %s", record.Offset, record.Partition, record.Topic, record.Key, problem), nil
}

func guessMisplacementCause(record *kgo.Record, partitions int) string {
	var cause strings.Builder
	cause.WriteString("partitions were added, or its producer has another partitioner")
	for _, known := range placement.Known {
		if known.Place(record.Key, partitions) == int(record.Partition) {
			fmt.Fprintf(&cause, "; it fits persistence.%s of %s", known.Symbol, known.Clients)
		}
	}
	return cause.String()
}

// SampleMisplacement says how a record that the step has not read contradicts CoPartitioned, or returns "". It
// ignores errors, which the step will report.
func SampleMisplacement(s *graph.Step, record *kgo.Record, partitions int) (problem string) {
	_ = usercode.Guard(func() error {
		at, decoded, err := timeOf(s, record)
		if err != nil {
			return err
		}
		problem, err = misplacement(s, &untyped.Input{Record: record, EventTime: untyped.UTC(at.UnixMilli()), Decoded: decoded}, partitions)
		return err
	})
	return problem
}
