package integration

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/integration/pgtest"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/postgres"
	"github.com/kafkafence/persistence/stream"
)

// This file has the services of TestServicesOutliveAPartialOutage. Each counts the events of each key.

// outageKeys has one key for each partition. They are where Kafka's default partitioner puts them, and thus a job's link too.
var outageKeys = func() (keys [2]string) {
	partitioner := kgo.StickyKeyPartitioner(nil).ForTopic("")
	for n := 0; slices.Contains(keys[:], ""); n++ {
		key := fmt.Sprint("key-", n)
		keys[partitioner.Partition(&kgo.Record{Key: []byte(key)}, len(keys))] = key
	}
	return keys
}()

// eventPeriod is long, because some services need a transaction for each event, and three brokers share a small machine.
const eventPeriod = 3 * time.Second

// perPartition has a number of events for each partition.
type perPartition [len(outageKeys)]int

func (p perPartition) covers(other perPartition) bool {
	return p[healthyPartition] >= other[healthyPartition] && p[affectedPartition] >= other[affectedPartition]
}

// outageService is a running service under a light load.
type outageService struct {
	*kit.Env
	name         string
	kafka        persistence.Option // the seeds, and any further options of the test
	groups       []string
	affected     []topicPartition    // the partitions that will depend on the lost broker
	losesOffsets bool                // one of them has the group's offsets, so the outage concerns both of its partitions
	output       string              // a topic with each key's count after each event, or empty
	results      func() perPartition // the committed counts
	catchUp      func()              // waits until results has all that is committed; nil if results never lags

	module   *persistence.Module // nil for a job
	stopLoad func()              // returns when the brokers have acknowledged all events
	cancel   context.CancelFunc  // asks the service to stop
	ended    chan struct{}
	err      error // the service's result, once ended is closed

	mu        sync.Mutex
	sentSoFar perPartition
}

func newOutageEnv(t *testing.T, c *kafkatest.Cluster) *kit.Env {
	w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers()}, int32(len(outageKeys)))
	w.Ctx = t.Context()
	return w
}

func newOutageService(t *testing.T, c *kafkatest.Cluster, name string, opts ...kgo.Opt) *outageService {
	w := newOutageEnv(t, c)
	kafka := persistence.Kafka(append([]kgo.Opt{kgo.SeedBrokers(w.Brokers...)}, opts...)...)
	return &outageService{Env: w, name: name, kafka: kafka, groups: []string{w.Group}, ended: make(chan struct{})}
}

// newModule returns a module with only the required options.
func (s *outageService) newModule(state persistence.Option) *persistence.Module {
	module, err := persistence.New(state, persistence.TransactionalIDPrefix(s.Prefix),
		s.kafka, persistence.Kafka(kgo.ConsumerGroup(s.Group), kgo.ConsumeTopics(s.Input)))
	require.NoError(s, err)
	s.Cleanup(func() { _ = module.Close(context.Background()) }) // start reports the error of a module that has failed
	s.module = module
	return module
}

// start runs the service and its load until the test ends or cancels it. The test fails if run returns earlier.
func (s *outageService) start(run func(context.Context) error) {
	ctx, stop := context.WithCancel(s.Ctx)
	s.cancel = stop
	go func() {
		defer close(s.ended)
		s.err = run(ctx)
		if ctx.Err() == nil {
			s.Errorf("%s has exited at %s: %v", s.name, time.Now().Format(time.TimeOnly), s.err)
		}
	}()
	s.Cleanup(func() { <-s.ended })

	producer := s.Client(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(samplePeriod), kgo.UnknownTopicRetries(-1))
	s.send(producer)

	load, cancel := context.WithCancel(ctx)
	var loading sync.WaitGroup
	loading.Go(func() { wait.Every(load, eventPeriod, func() { s.send(producer) }) })
	s.Cleanup(loading.Wait)
	s.stopLoad = func() {
		cancel()
		loading.Wait()

		bounded, cancel := context.WithTimeout(s.Ctx, kit.Timeout)
		defer cancel()
		require.NoError(s, producer.Flush(bounded))
	}
}

// send produces one event for each partition. It does not wait, because the input may have no leader.
func (s *outageService) send(producer *kgo.Client) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for id, key := range outageKeys {
		event := &kgo.Record{Topic: s.Input, Partition: int32(id), Key: []byte(key), Value: []byte(strconv.Quote(key))}
		producer.Produce(s.Ctx, event, nil) // requireExactResults notices a lost event
		s.sentSoFar[id]++
	}
}

func (s *outageService) sent() perPartition {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.sentSoFar
}

func (s *outageService) isRunning() bool {
	select {
	case <-s.ended:
		return false
	default:
		return true
	}
}

// assertStopsInTime stops the service while its affected partition has unfinished events, and checks how long that takes.
func (s *outageService) assertStopsInTime() {
	assert.Less(s, s.results()[affectedPartition], s.sent()[affectedPartition]-1, "%s has not met the fault", s.name)

	began := time.Now()
	s.cancel()
	select {
	case <-s.ended:
	case <-time.After(2 * stopLimit):
		s.Errorf("%s does not stop during the outage", s.name)
		return
	}
	if s.module != nil {
		_ = s.module.Close(context.Background()) // the unfinished events cannot be flushed
	}

	took := time.Since(began)
	s.Logf("%s: stopped during the outage in %.1f s: %v", s.name, took.Seconds(), s.err)
	assert.Less(s, took, stopLimit, "%s is too slow to stop during the outage", s.name)
}

// followResults makes results return the last committed counts in a topic.
func (s *outageService) followResults(topic string) {
	// The short intervals keep this consumer's own recovery out of the measured times.
	consumer := s.Client(kgo.ConsumeTopics(topic), kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.FetchMaxWait(2*samplePeriod),
		kgo.MetadataMinAge(samplePeriod), kgo.MetadataMaxAge(time.Second), kgo.RetryBackoffFn(func(int) time.Duration { return samplePeriod }))

	var counts perPartition
	next := make(map[int32]int64) // by partition, the offset after the last record in counts
	var following sync.WaitGroup
	following.Go(func() {
		for s.Ctx.Err() == nil {
			records := consumer.PollFetches(s.Ctx).Records()
			s.mu.Lock()
			for _, r := range records {
				next[r.Partition] = r.Offset + 1
				if id := slices.Index(outageKeys[:], string(r.Key)); id >= 0 {
					counts[id], _ = strconv.Atoi(string(r.Value))
				}
			}
			s.mu.Unlock()
		}
	})
	s.Cleanup(following.Wait)

	s.results = func() perPartition {
		s.mu.Lock()
		defer s.mu.Unlock()
		return counts
	}
	s.catchUp = func() {
		for id := range s.Partitions {
			committed := s.Read(topic, id)
			s.Eventually("the results of "+s.name+" are read", func() bool {
				s.mu.Lock()
				defer s.mu.Unlock()
				return len(committed) == 0 || next[id] > committed[len(committed)-1].Offset
			})
		}
	}
}

func (s *outageService) createOutput() {
	s.output = s.Input + "-out"
	s.CreateTopic(s.output, s.Partitions, nil)
	s.followResults(s.output)
}

func (s *outageService) awaitResults(events perPartition) {
	for began := time.Now(); !s.results().covers(events); time.Sleep(samplePeriod) {
		require.True(s, s.isRunning(), s.name)
		require.Less(s, time.Since(began), catchUpLimit, "%s has results for %v of %v events", s.name, s.results(), events)
	}
}

// requireExactResults ends the load, and checks that each event has counted once.
func (s *outageService) requireExactResults() {
	s.stopLoad()
	sent := s.sent()
	s.awaitResults(sent)

	// A count that is too high passes through the right value, so wait until all events are processed.
	for id := range s.Partitions {
		s.Eventually(s.name+" commits its input", func() bool {
			time.Sleep(samplePeriod)
			return s.committedInput(id) == int64(sent[id])
		})
	}
	if len(s.groups) > 1 {
		time.Sleep(4 * samplePeriod) // a job's later step must add no surplus result
	}
	if s.catchUp != nil {
		s.catchUp()
	}
	require.Equal(s, sent, s.results(), s.name)

	if s.output != "" {
		for id := range s.Partitions {
			outputs := s.Read(s.output, id)
			require.Len(s, outputs, sent[id], s.name)
			for i, r := range outputs {
				require.Equal(s, strconv.Itoa(i+1), string(r.Value), s.name)
			}
		}
	}
	s.Logf("%s: the results of %v events are exact", s.name, sent)
}

// committedInput returns the offset of the group that reads the input.
func (s *outageService) committedInput(partition int32) int64 {
	reader := s.Copy()
	reader.Group = s.groups[0]
	return reader.Committed(partition).Offset
}

// startHandler runs a handler that waits for the commit of each Write.
func startHandler(t *testing.T, c *kafkatest.Cluster) *outageService {
	s := newOutageService(t, c, "the handler")
	s.affected = []topicPartition{{s.State, affectedPartition}}
	s.followResults(s.State)
	module := s.newModule(persistence.SnapshotTopic(s.State))

	handler := func(ctx context.Context, p *persistence.Partition) error {
		for {
			events, err := p.Poll(ctx)
			if err != nil {
				return err
			}

			for _, event := range events {
				if err := writeCountOnce(module, event); err != nil {
					return err
				}
				if err := p.Done(event); err != nil {
					return err
				}
			}
		}
	}
	s.start(func(ctx context.Context) error { return module.Run(ctx, handler) })
	return s
}

func writeCountOnce(module *persistence.Module, event *kgo.Record) error {
	state, _, err := module.Recover(event.Context, event.Key)
	if err != nil || state.Contains(event) {
		return err
	}
	return module.Write(event.Context, nextCount(state, event))
}

func nextCount(state persistence.Snapshot, event *kgo.Record) persistence.Snapshot {
	n, _ := strconv.Atoi(string(state.Value))
	return state.Update(event, []byte(strconv.Itoa(n+1)))
}

// startSequentialLoop runs Module.ProcessSequentially with a function that writes only states.
func startSequentialLoop(t *testing.T, c *kafkatest.Cluster) *outageService {
	s := newOutageService(t, c, "the sequential loop")
	s.affected = []topicPartition{{s.State, affectedPartition}}
	s.followResults(s.State)
	module := s.newModule(persistence.SnapshotTopic(s.State))

	count := func(event *kgo.Record) error {
		state, _, err := module.Recover(event.Context, event.Key)
		if err != nil {
			return err
		}
		return module.Write(event.Context, nextCount(state, event))
	}
	s.start(func(ctx context.Context) error { return module.ProcessSequentially(ctx, count) })
	return s
}

// startAtomicLoop runs Module.ProcessAtomically with a function that writes states and outputs.
func startAtomicLoop(t *testing.T, c *kafkatest.Cluster, opts ...kgo.Opt) *outageService {
	s := newOutageService(t, c, "the atomic loop", opts...)
	s.createOutput()
	s.affected = []topicPartition{{s.State, affectedPartition}}
	module := s.newModule(persistence.SnapshotTopic(s.State))

	count := func(event *kgo.Record) error {
		state, _, err := module.Recover(event.Context, event.Key)
		if err != nil {
			return err
		}

		next := nextCount(state, event)
		return module.Apply(event.Context, persistence.Batch{
			Snapshots: []persistence.Snapshot{next},
			Outputs:   []*kgo.Record{{Topic: s.output, Key: event.Key, Value: next.Value}},
		})
	}
	s.start(func(ctx context.Context) error { return module.ProcessAtomically(ctx, count) })
	return s
}

func startFlow(t *testing.T, c *kafkatest.Cluster, opts ...kgo.Opt) *outageService {
	s := newOutageService(t, c, "the flow", opts...)
	s.createOutput()
	s.affected = []topicPartition{{s.output, affectedPartition}} // the other services cover a snapshot topic

	counter, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], event *kgo.Record) error {
		k.State++
		k.Emit(&kgo.Record{Topic: s.output, Key: event.Key, Value: []byte(strconv.Itoa(k.State))})
		return nil
	}})
	require.NoError(t, err)

	module := s.newModule(persistence.SnapshotTopic(s.State))
	s.start(func(ctx context.Context) error { return counter.Run(ctx, module) })
	return s
}

// startJob runs a job of two steps. The outage affects the state of the second.
func startJob(t *testing.T, c *kafkatest.Cluster, opts ...kgo.Opt) *outageService {
	s := newOutageService(t, c, "the job", opts...)
	s.createOutput()

	job := stream.NewJob(s.Group, stream.Config{})
	events := stream.By(stream.From(job, s.Input, stream.Source[string]{}), func(key string) string { return key })
	stream.Fold("count", events, func(k *stream.Key[string, int, int], _ stream.Event[string]) error {
		k.State++
		k.Emit(k.State)
		return nil
	}, nil, stream.AnyOrder()).To(s.output, nil, nil)

	described, err := job.Describe()
	require.NoError(t, err)
	require.Len(t, described.Steps, 2)
	source, count := described.Steps[0], described.Steps[1]
	s.groups = []string{source.Group, count.Group}
	s.affected = []topicPartition{{count.StateTopic, affectedPartition}}

	s.start(func(ctx context.Context) error { return job.Run(ctx, s.kafka) })
	return s
}

// startSink runs a sink, which writes only offsets to Kafka. So too few replicas affect the partition with its offsets, which
// it does not share with the other services. The loss of a leader affects its input.
//
// Each transaction marker for that offsets partition takes 5 s to time out, and delays the coordinator's other markers for the same
// broker. With the markers of three more groups, a healthy partition would wait 40 s for each transaction.
func startSink(t *testing.T, c *kafkatest.Cluster, database *pgtest.Server, leaderless bool, others []*outageService) *outageService {
	s := newOutageService(t, c, "the sink")
	s.affected = []topicPartition{{s.Input, affectedPartition}}
	if !leaderless {
		for n := 0; sharesOffsetsPartition(s.Group, others); n++ {
			s.Group = fmt.Sprint(s.Prefix, "-", n)
		}
		s.groups = []string{s.Group}
		s.affected = []topicPartition{{diagnose.OffsetsTopic, offsetsPartitionOf(s.Group)}}
		s.losesOffsets = true
	}

	url, err := database.NewDatabase(s.Ctx)
	require.NoError(t, err)
	pool, err := pgxpool.New(s.Ctx, url)
	require.NoError(t, err)
	t.Cleanup(pool.Close)
	require.NoError(t, postgres.Migrate(s.Ctx, pool))
	_, err = pool.Exec(s.Ctx, `CREATE TABLE counts (partition int PRIMARY KEY, events int NOT NULL)`)
	require.NoError(t, err)

	s.results = func() (counts perPartition) {
		var id, events int
		rows, _ := pool.Query(s.Ctx, `SELECT partition, events FROM counts`) // ForEachRow returns the error
		_, err := pgx.ForEachRow(rows, []any{&id, &events}, func() error {
			counts[id] = events
			return nil
		})
		assert.NoError(t, err)
		return counts
	}

	sink := postgres.Sink{Name: "counts", Pool: pool, Apply: func(ctx context.Context, tx *postgres.Tx, events []*kgo.Record) error {
		_, err := tx.Exec(ctx, `INSERT INTO counts VALUES ($1, $2)
			ON CONFLICT (partition) DO UPDATE SET events = counts.events + EXCLUDED.events`, events[0].Partition, len(events))
		return err
	}}
	module := s.newModule(persistence.Stateless())
	s.start(func(ctx context.Context) error { return sink.Run(ctx, module) })
	return s
}

func sharesOffsetsPartition(group string, services []*outageService) bool {
	for _, s := range services {
		for _, other := range s.groups {
			if offsetsPartitionOf(other) == offsetsPartitionOf(group) {
				return true
			}
		}
	}
	return false
}

func offsetsPartitionOf(group string) int32 {
	return diagnose.PartitionOfKey(group, offsetsPartitions)
}
