// Package redriven decides what a step does with a record that fencectl redrive has copied to a source for other steps.
//
// A step usually skips the copy, because it has read the original. In a compacted topic, however, the copy replaces the
// original. A table takes the copy there, because applying a row twice changes nothing. A stream could count the event twice,
// so it still skips the copy, and fencectl writes one there only with --overwrite.
package redriven

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
)

// policyMaxAge is how long a cleanup policy is cached, so that a large redrive does not cost a request for each record.
const policyMaxAge = time.Minute

// policies looks up the cleanup policies of sources. It is safe for concurrent use.
type policies struct {
	client func() *kgo.Client
	known  sync.Map // a policy for each topic
}

type policy struct {
	isCompacted bool
	isHidden    bool // a job needs no DescribeConfigs on its sources
	readAt      time.Time
}

// Configure lets the fold of a step that reads sources call IsRow and WarnIfCompacted. client is not called before the step runs.
func Configure(spec *call.Spec, client func() *kgo.Client) {
	if len(spec.LinkInputs) > 0 {
		return
	}

	sources := &policies{client: client}
	spec.WrapFold(func(ctx context.Context, k *call.Key, record *kgo.Record, fold call.FoldFunc) error {
		if isRedriven(record) {
			ctx = ownerctx.With(ctx, sources)
		}
		return fold(ctx, k, record)
	})

	// A copy that the table has skipped must not count as the last record of its key.
	spec.WrapRowKey(func(ctx context.Context, record *kgo.Record, keyOf call.RowKeyFunc) (string, error) {
		if isRedriven(record) {
			if isRow, err := IsRow(ownerctx.With(ctx, sources), record); !isRow {
				return "", err
			}
		}
		return keyOf(ctx, record)
	})
}

func isRedriven(r *kgo.Record) bool { return format.LastHeader(r.Headers, format.StreamRedrive) != nil }

// policyOf returns whether a source topic is compacted, and caches the answer for policyMaxAge. If the ACLs or
// the brokers do not show the setting, the result has isHidden set, and there is no error.
func policyOf(ctx context.Context, topic string) (policy, error) {
	p := ownerctx.Handle[policies](ctx)
	if p == nil { // a test driver compacts nothing
		return policy{}, nil
	}
	if cached, found := p.known.Load(topic); found && time.Since(cached.(policy).readAt) < policyMaxAge {
		return cached.(policy), nil
	}

	settings, err := wire.SettingsOf(ctx, p.client(), topic)
	isHidden := errdefs.IsDenied(err) || wire.IsUnsupported(err)
	if err != nil && !isHidden {
		return policy{}, err
	}

	current := policy{isCompacted: strings.Contains(settings["cleanup.policy"], "compact"), isHidden: isHidden, readAt: time.Now()}
	p.known.Store(topic, current)
	return current, nil
}

// IsRow reports whether a table must take a redriven copy of a record as the row of its key. That is the case
// in a compacted topic, where the copy replaces the original. If the topic's cleanup policy cannot be read,
// IsRow checks whether the original is gone. Its errors are transient.
func IsRow(ctx context.Context, copied *kgo.Record) (bool, error) {
	source, err := policyOf(ctx, copied.Topic)
	isRow := source.isCompacted
	if source.isHidden {
		isRow, err = lacksOriginal(ctx, copied)
	}

	if err != nil {
		return false, fmt.Errorf("stream: checking whether a redriven record has replaced its original in topic %s: %w (%w)",
			copied.Topic, err, persistence.ErrTransient)
	}
	return isRow, nil
}

// lacksOriginal reports whether all earlier records of a copy's key are gone, apart from other copies.
func lacksOriginal(ctx context.Context, copied *kgo.Record) (bool, error) {
	p := partitionapi.Of(ownerctx.Handle[persistence.Partition](ctx))
	found := false
	err := p.ReadBack(ctx, copied.Topic, 0, copied.Offset, func(r *kgo.Record) bool {
		found = bytes.Equal(r.Key, copied.Key) && !isRedriven(r)
		return !found
	})
	return !found, err
}

// WarnIfCompacted reports a copy that a stream skips although compaction may have removed the original.
func WarnIfCompacted(ctx context.Context, copied *kgo.Record) {
	source, err := policyOf(ctx, copied.Topic)
	if err != nil || !source.isCompacted {
		return
	}

	log := ownerctx.Handle[persistence.Partition](ctx).Logger()
	log.Warn("skipping a redriven record of a compacted source; if compaction removed the original before this step read it, "+
		"write the key's current record again", "input", copied.Topic, "offset", copied.Offset, "key", fmt.Sprintf("%.100s", copied.Key))
}
