package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/integration/internal/soaktest"
	"github.com/kafkafence/persistence/stream"
)

const (
	memberCount = 3
	partitions  = 6
	memoryKeys  = 60 // without -store
)

// env holds the topics, the group and an admin client.
type env struct {
	brokers                    []string
	input, state, output, dead string
	group                      string
	hasLoop                    bool                // the service of loop.go runs
	sequential                 bool                // it uses Module.ProcessSequentially
	hasTotals                  bool                // these are its names
	job                        *stream.Description // nil if no job runs
	tables                     bool                // the job has tables
	checked                    []string            // the topics that are read during the run
	keys                       int
	client                     *kgo.Client
	adm                        *kadm.Client
}

func newEnv(ctx context.Context, cfg config, brokers []string) (*env, error) {
	name := "soak-" + strconv.FormatUint(rand.Uint64(), 36)
	w := &env{brokers: brokers, input: name + "-in", state: name + "-state", output: name + "-out", dead: name + "-dead", group: name, keys: memoryKeys, tables: cfg.tables}
	replicas, inSync := int16(3), "2"
	if cfg.store != "" {
		w.keys, replicas, inSync = diskKeys, 1, "1"
	}
	w.checked = []string{w.input, w.output, w.dead}
	states := []string{w.state}
	if cfg.fence && cfg.store == "" { // as in memberMain
		loop := w.withLoopNames()
		w.hasLoop = true
		w.checked = append(w.checked, loop.output, loop.dead)
		states = append(states, loop.state)

		job, err := w.newJob(flow.Every(cfg.persist)).Describe()
		if err != nil {
			return nil, err
		}
		w.job = &job
		w.checked = append(w.checked, w.jobInput(), w.jobOutput(), job.LateTopic)
	}
	if w.tables {
		w.checked = append(w.checked, w.probeTopic(), w.answerTopic())
		w.checked = append(w.checked, w.tableTopics()...)
	}
	var err error
	if w.client, err = newProducer(brokers); err != nil {
		return nil, err
	}
	w.adm = kadm.NewClient(w.client)
	compact := "compact"
	for _, topic := range slices.Concat(states, w.checked) {
		configs := map[string]*string{"min.insync.replicas": &inSync}
		if slices.Contains(states, topic) || slices.Contains(w.tableTopics(), topic) {
			configs["cleanup.policy"] = &compact
		}
		if _, err := w.adm.CreateTopic(ctx, partitions, replicas, configs, topic); err != nil {
			w.close()
			return nil, fmt.Errorf("creating %s: %w", topic, err)
		}
	}
	return w, nil
}

func (w *env) close() { w.client.Close() }

// spec encodes a member's configuration for memberEnv.
func (w *env) spec(cfg config) string {
	return strings.Join([]string{strings.Join(w.brokers, ","), w.input, w.state, w.output, w.dead, w.group,
		strconv.FormatBool(w.tables), strconv.FormatBool(cfg.sequential), strconv.FormatBool(cfg.fence), cfg.persist.String(), cfg.pace.String()}, " ")
}

// committed returns the group's committed offset for each input partition that has one.
func (w *env) committed(ctx context.Context) (map[int32]int64, error) {
	all := make(map[int32]int64, partitions)
	found, err := w.adm.FetchOffsets(ctx, w.group)
	if err == nil {
		err = found.Error()
	}
	for id := range int32(partitions) {
		if o, ok := found.Lookup(w.input, id); ok {
			all[id] = max(o.At, 0)
		}
	}
	return all, err
}

// awaitCommitted waits until the group has committed all inputs.
func (w *env) awaitCommitted(ctx context.Context, members *members, logf func(string, ...any)) error {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Minute)
	defer cancel()
	t := time.NewTicker(250 * time.Millisecond)
	defer t.Stop()
	for n := 1; ; n++ {
		ends, err := soaktest.StableOffsets(ctx, w.adm, w.input)
		committed := map[int32]int64{}
		if err == nil {
			committed, err = w.committed(ctx)
		}
		left := int64(0)
		for id, end := range ends {
			left += end - committed[id]
		}
		if err == nil && left == 0 {
			return nil
		}
		if n%40 == 0 {
			logf("%s has not committed %d inputs yet (%v)", w.group, left, err)
		}
		if err := members.checkRunning(); err != nil {
			return err
		}
		select {
		case <-t.C:
		case <-ctx.Done():
			return fmt.Errorf("waiting until %s has committed all inputs: %d are missing: %w (%v)", w.group, left, context.Cause(ctx), err)
		}
	}
}
