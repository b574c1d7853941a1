package topics

import (
	"context"
	"fmt"
	"maps"
	"strings"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/newtopic"
)

// create creates the snapshot topic, unless another member has just done so.
func (s *Set) create(ctx context.Context, partitions int) error {
	configs := map[string]string{"cleanup.policy": "compact"}
	maps.Copy(configs, s.cfg.TopicConfigs)

	result, err := newtopic.Create(ctx, s.adm,
		newtopic.Spec{Name: s.Snapshot.Name, Partitions: int32(partitions), Replication: s.cfg.Replication, Configs: configs})
	if result.IsNew {
		s.cfg.Logger.Info("created the snapshot topic", "topic", s.Snapshot.Name, "partitions", partitions)
		s.warnOfRejected(result)
	}
	if err == nil {
		return nil
	}

	err = fmt.Errorf("persistence: creating snapshot topic %s with %d partitions and replication %d: %w", s.Snapshot.Name, partitions, s.cfg.Replication, err)
	if newtopic.IsRejection(err) {
		err = fmt.Errorf("%w; pass settings that the brokers allow to CreateSnapshotTopic, or create the topic yourself", err)
		return errdefs.Mark(errdefs.Permanent, err)
	}
	return err
}

// warnOfRejected logs the recommended settings that the snapshot topic was created without.
func (s *Set) warnOfRejected(result newtopic.Result) {
	acceptedSegments := make(map[string]string)
	for _, setting := range result.Accepted {
		if isSegmentSetting(setting) {
			acceptedSegments[setting.Name] = setting.Value
		}
	}

	isSegmentRejected := false
	var othersRejected []string
	for _, setting := range result.Rejected {
		if isSegmentSetting(setting) {
			isSegmentRejected = true
		} else {
			othersRejected = append(othersRejected, setting.String())
		}
	}

	if isSegmentRejected {
		s.cfg.Logger.Warn("the brokers rejected a segment setting, so compaction may lag and restores take longer; "+
			"set segment.bytes and segment.ms of the snapshot topic to low values that the brokers allow",
			"topic", s.Snapshot.Name, "accepted", acceptedSegments, "error", result.Rejection)
	}
	if len(othersRejected) > 0 {
		s.cfg.Logger.Warn("the brokers rejected recommended settings, so the snapshot topic was created without them; run fencectl doctor to see the risks",
			"topic", s.Snapshot.Name, "rejected", othersRejected, "error", result.Rejection)
	}
}

func isSegmentSetting(s newtopic.Setting) bool { return strings.HasPrefix(s.Name, "segment.") }
