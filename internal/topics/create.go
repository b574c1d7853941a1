package topics

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/internal/errdefs"
)

// Kafka's cleaner never compacts a partition's active segment, which by default grows to 1 GiB or for 7
// days. A restore has to read all of it, however few keys there are. It compacts the other segments once
// half of their bytes are new (min.cleanable.dirty.ratio), which bounds them at about twice the state and
// keeps the cleaner's work proportional to the writes. That ratio is therefore left alone, as is
// max.compaction.lag.ms, which would rewrite a large log for a few changes.
const (
	segmentBytes  = 64 << 20           // Confluent Cloud rejects less than 50 MiB
	segmentMillis = 4 * 60 * 60 * 1000 // for partitions that fill a segment slowly
)

// segmentConfigs returns the segment settings to add to the user's configs, in the order in which to try
// them. The last entry is empty.
func segmentConfigs(user map[string]string) []map[string]string {
	all := map[string]string{"segment.bytes": strconv.Itoa(segmentBytes), "segment.ms": strconv.Itoa(segmentMillis)}
	maps.DeleteFunc(all, func(name, _ string) bool { _, set := user[name]; return set })
	if n, _ := strconv.ParseInt(user["max.message.bytes"], 10, 64); n > segmentBytes {
		delete(all, "segment.bytes") // brokers reject a batch that is larger than a segment
	}
	var attempts []map[string]string
	if len(all) > 1 {
		attempts = append(attempts, all)
	}
	for _, name := range slices.Sorted(maps.Keys(all)) {
		attempts = append(attempts, map[string]string{name: all[name]})
	}
	return append(attempts, nil)
}

// create creates the snapshot topic, unless another member has just done so. It leaves out the segment
// settings that the brokers reject.
func (s *Set) create(ctx context.Context, partitions int) error {
	var failure, rejection error
	for _, segments := range segmentConfigs(s.cfg.TopicConfigs) {
		configs := map[string]*string{"cleanup.policy": kadm.StringPtr("compact")}
		for _, source := range []map[string]string{segments, s.cfg.TopicConfigs} {
			for name, value := range source {
				configs[name] = &value
			}
		}
		r, err := s.adm.CreateTopic(ctx, int32(partitions), s.cfg.Replication, configs, s.Snapshot.Name)
		switch {
		case errors.Is(err, kerr.TopicAlreadyExists):
			return nil
		case err == nil:
			s.cfg.Logger.Info("created the snapshot topic", "topic", s.Snapshot.Name, "partitions", partitions)
			if rejection != nil {
				s.cfg.Logger.Warn("the brokers rejected a segment setting, so compaction may lag and restores take longer; set segment.bytes and segment.ms of the snapshot topic to low values that they allow",
					"topic", s.Snapshot.Name, "accepted", segments, "error", rejection)
			}
			return nil
		}
		reason := fmt.Errorf("%w (%s)", err, r.ErrMessage)
		failure = fmt.Errorf("persistence: creating snapshot topic %s with %d partitions and replication %d: %w", s.Snapshot.Name, partitions, s.cfg.Replication, reason)
		if !errdefs.IsAny(err, kerr.PolicyViolation, kerr.InvalidConfig, kerr.InvalidRequest) {
			return failure
		}
		if rejection == nil {
			rejection = reason
		}
	}
	return fmt.Errorf("%w; pass settings that the brokers allow to CreateSnapshotTopic, or create the topic yourself", failure)
}
