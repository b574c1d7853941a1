package topics

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/errdefs"
	"github.com/kafkafence/persistence/internal/producer"
)

const (
	// SmallRecord is the RecordSize up to which a record is assumed to fit any topic.
	SmallRecord = 512

	limitRequestTimeout = 2 * time.Second
	// unknownLimitTTL is how long a failed request is not repeated. The ACLs may deny it for good.
	unknownLimitTTL = time.Minute
	// exceededLimitTTL is how old a limit may be when it rejects a record. It may have been raised.
	exceededLimitTTL = time.Second
)

// BrokerLimits checks records against their topics' max.message.bytes. It is safe for concurrent use.
type BrokerLimits struct {
	adm        *kadm.Client
	compressor kgo.Compressor
	requesting chan struct{} // holds a value during a request
	byTopic    sync.Map      // of brokerLimit
}

type brokerLimit struct {
	bytes  int // 0 if unknown
	readAt time.Time
}

// Check returns a *SizeError if a batch of only r, compressed and with reserve more bytes, exceeds the limit of r's topic.
// It may block to request the limit. If that is not available, the record passes.
func (l *BrokerLimits) Check(ctx context.Context, r *kgo.Record, reserve int) error {
	limit := l.cached(r.Topic)
	if limit.bytes == 0 {
		limit = l.read(ctx, r.Topic, unknownLimitTTL)
	}
	if limit.bytes == 0 || producer.MaxBatchSize(r)+reserve <= limit.bytes {
		return nil
	}
	size := producer.BatchSize(*r, l.compressor) + reserve
	if size > limit.bytes {
		limit = l.read(ctx, r.Topic, exceededLimitTTL)
	}
	if limit.bytes == 0 || size <= limit.bytes {
		return nil
	}
	return &SizeError{size, limit.bytes, fmt.Sprintf("%v: %d bytes as sent to topic %s, but its max.message.bytes is %d", errdefs.ErrRecordTooLarge, size, r.Topic, limit.bytes)}
}

func (l *BrokerLimits) cached(topic string) brokerLimit {
	stored, _ := l.byTopic.Load(topic)
	limit, _ := stored.(brokerLimit)
	return limit
}

// read requests a topic's limit, unless the last request is more recent than maxAge. A failure keeps the previous limit.
func (l *BrokerLimits) read(ctx context.Context, topic string, maxAge time.Duration) brokerLimit {
	if limit := l.cached(topic); time.Since(limit.readAt) < maxAge {
		return limit
	}
	// The result serves all partitions, so the end of the caller's ownership must not fail the request.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), limitRequestTimeout)
	defer cancel()
	l.requesting <- struct{}{} // earlier callers have earlier deadlines
	defer func() { <-l.requesting }()
	limit := l.cached(topic)
	if time.Since(limit.readAt) < maxAge {
		return limit
	}
	all, _ := l.adm.DescribeTopicConfigs(ctx, topic)
	described, _ := all.On(topic, nil)
	for _, c := range described.Configs {
		if c.Key == "max.message.bytes" {
			limit.bytes, _ = strconv.Atoi(c.MaybeValue())
		}
	}
	limit.readAt = time.Now()
	l.byTopic.Store(topic, limit)
	return limit
}
