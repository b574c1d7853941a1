package live

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
)

const (
	offsetsTopic      = "__consumer_offsets"
	transactionsTopic = "__transaction_state"
)

// errLogCleaned means that compaction or retention has removed what an interval needs. That is rare in so short a run.
var errLogCleaned = errors.New("a broker has cleaned a log")

// meter reads the counters of a run from the brokers, the member and the operating system.
type meter struct {
	admin   *kadm.Client
	spec    programs.Spec
	member  member
	brokers []int // their process IDs; nil if they are unknown
}

// partition identifies a log.
type partition struct {
	topic  string
	number int32
}

// reading has the counters at one time.
type reading struct {
	at                   time.Time
	ends                 map[partition]int64
	bytes                map[partition]int64 // of all replicas
	memberCPU, brokerCPU cpuTimes
	requests             int64
}

// counts reports whether the member causes the records of a topic.
func (m meter) counts(topic string) bool {
	isKafkas := topic == offsetsTopic || topic == transactionsTopic
	isMembers := strings.HasPrefix(topic, m.spec.Name) && topic != m.spec.Input
	return isKafkas || isMembers
}

func (m meter) read(ctx context.Context) (r reading, err error) {
	r.bytes, err = m.logSizes(ctx)
	if err != nil {
		return r, fmt.Errorf("reading the sizes of the logs: %w", err)
	}

	r.ends, err = m.endOffsets(ctx, slices.Collect(maps.Keys(r.bytes)))
	if err != nil {
		return r, fmt.Errorf("listing the end offsets: %w", err)
	}

	r.at = time.Now()
	r.brokerCPU, err = readCPUTimes(m.brokers...)
	if err != nil {
		return r, err
	}

	r.memberCPU, err = readCPUTimes(m.member.Pid())
	if err != nil {
		return r, err
	}

	r.requests, err = m.member.requests(ctx)
	if err != nil {
		return r, fmt.Errorf("counting the requests: %w", err)
	}
	return r, nil
}

func (m meter) logSizes(ctx context.Context) (map[partition]int64, error) {
	dirs, err := m.admin.DescribeAllLogDirs(ctx, nil)
	sizes := make(map[partition]int64)
	dirs.Each(func(dir kadm.DescribedLogDir) {
		err = errors.Join(err, dir.Err)
		dir.Topics.Each(func(p kadm.DescribedLogDirPartition) {
			if m.counts(p.Topic) {
				sizes[partition{p.Topic, p.Partition}] += p.Size
			}
		})
	})
	return sizes, err
}

func (m meter) endOffsets(ctx context.Context, partitions []partition) (map[partition]int64, error) {
	var topics kadm.TopicsSet
	for _, p := range partitions {
		topics.Add(p.topic, p.number)
	}

	listed, err := m.admin.ListEndOffsets(ctx, topics.Topics()...)
	ends := make(map[partition]int64)
	listed.Each(func(o kadm.ListedOffset) { ends[partition{o.Topic, o.Partition}] = o.Offset })
	return ends, errors.Join(err, listed.Error())
}

// since returns the costs between two readings, apart from the transactions.
func (r reading) since(before reading) (sample, error) {
	s := sample{took: r.at.Sub(before.at), memberCPU: r.memberCPU.since(before.memberCPU),
		brokerCPU: r.brokerCPU.since(before.brokerCPU), hasBrokerCPU: r.brokerCPU.total > 0,
		requests: r.requests - before.requests}
	for p, end := range r.ends {
		s.offsets += end - before.ends[p]
	}
	for p, size := range r.bytes {
		if size < before.bytes[p] {
			return sample{}, fmt.Errorf("%w of %s", errLogCleaned, p.topic)
		}
		s.bytes += size - before.bytes[p]
	}
	return s, nil
}
