package flow_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/randomrun"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

var randomMaps = []*flow.Map[string, string]{flow.NewMap[string]("a", flow.JSON[string](1)), flow.NewMap[string]("ab", flow.JSON[string](1))}

var largeEntries = flow.NewMap[string]("large", flow.JSON[string](1))

// mapScript is an event that operates on its key's maps. It emits a digest of everything that it has read.
type mapScript struct {
	Ops   []mapOp
	End   string // "", "delete", "fail", "large entry" or "large output"
	Quiet bool   // emit nothing, so that Spec.Persist can delay the write
	Sleep time.Duration
}

type mapOp struct {
	Map            int
	Do             string
	Key, To, Value string
}

// scriptMap is the part of flow.Entries that a script uses. modelMap implements it too.
type scriptMap interface {
	Get(string) (string, bool)
	Put(string, string)
	Delete(string)
	Clear()
	Len() int
}

type modelMap map[string]string

func (m modelMap) Get(key string) (string, bool) { v, ok := m[key]; return v, ok }
func (m modelMap) Put(key, value string)         { m[key] = value }
func (m modelMap) Delete(key string)             { delete(m, key) }
func (m modelMap) Clear()                        { clear(m) }
func (m modelMap) Len() int                      { return len(m) }

func (op mapOp) run(m scriptMap, between func(from, to string, yield func(key, value string) bool)) (read []any) {
	switch op.Do {
	case "put":
		m.Put(op.Key, op.Value)
	case "fill":
		for i := range 30 {
			m.Put(fmt.Sprint(op.Key, i), op.Value)
		}
	case "delete":
		m.Delete(op.Key)
	case "clear":
		m.Clear()
	case "range", "drain":
		between(op.Key, op.To, func(key, value string) bool {
			if read = append(read, key, value); op.Do == "drain" {
				m.Delete(key)
			}
			return true
		})
	case "pop":
		between("", "z", func(key, _ string) bool { m.Delete(key); read = append(read, key); return false })
	}
	value, ok := m.Get(op.Key)
	return append(read, value, ok, m.Len())
}

func digest(read []any) string { return fmt.Sprint(crc32.ChecksumIEEE(fmt.Appendln(nil, read...))) }

func foldMapScript(ctx context.Context, k *flow.Key[string], e *kgo.Record) error {
	var script mapScript
	if err := json.Unmarshal(e.Value, &script); err != nil {
		return err
	}
	read := []any{k.State}
	for _, op := range script.Ops {
		m := randomMaps[op.Map].Of(k)
		read = append(read, op.run(m, func(from, to string, yield func(string, string) bool) { m.Range(from, to)(yield) })...)
	}
	if k.State = digest(read); !script.Quiet {
		k.Emit(&kgo.Record{Topic: "out", Key: e.Key, Value: []byte(k.State)})
	}
	switch script.End {
	case "delete":
		k.Delete()
	case "fail":
		return errors.New("failed after changing entries")
	case "large entry":
		largeEntries.Of(k).Put(fmt.Sprint("~", e.Offset), strings.Repeat("x", 1<<14))
	case "large output":
		k.Emit(&kgo.Record{Topic: "out", Value: make([]byte, 1<<14)})
	}
	return sleepCtx(ctx, script.Sleep)
}

// modelKey is one key in the sequential model.
type modelKey struct {
	state   string
	maps    [2]modelMap
	outputs []string
	dead    int
}

func (k *modelKey) fold(script mapScript) {
	if script.End != "" && script.End != "delete" {
		k.dead++
		return
	}
	read := []any{k.state}
	for _, op := range script.Ops {
		m := k.maps[op.Map]
		read = append(read, op.run(m, func(from, to string, yield func(string, string) bool) {
			for _, key := range slices.Sorted(maps.Keys(m)) {
				if key >= from && key < to && !yield(key, m[key]) {
					return
				}
			}
		})...)
	}
	if k.state = digest(read); !script.Quiet {
		k.outputs = append(k.outputs, k.state)
	}
	if script.End == "delete" {
		k.state, k.maps = "", [2]modelMap{{}, {}}
	}
}

func randomMapScript(random *rand.Rand, endings []string) (s mapScript) {
	pick := func(from ...string) string { return from[random.IntN(len(from))] }
	for range random.IntN(4) {
		s.Ops = append(s.Ops, mapOp{Map: random.IntN(2), Do: pick("put", "put", "put", "fill", "delete", "delete", "get", "range", "range", "drain", "pop", "pop", "clear"),
			Key: pick("", "a", "a1", "b", "b2", "c"), To: pick("b", "b3", "z"), Value: fmt.Sprint(random.IntN(1000))})
	}
	if random.IntN(6) == 0 {
		s.End = pick(endings...)
	}
	s.Quiet, s.Sleep = random.IntN(2) == 0, []time.Duration{0, 0, 0, 3 * time.Millisecond, 40 * time.Millisecond}[random.IntN(5)]
	return s
}

// liveCollectionRecords returns the number of entries and cleanup records that compaction would keep.
func liveCollectionRecords(c *persistencetest.Cluster) int {
	live := map[string]bool{}
	for _, r := range c.Read(c.Snapshots()) {
		if delete(live, string(r.Key)); r.Value != nil && format.KindOf(r.Headers) != format.KindSnapshot {
			live[string(r.Key)] = true
		}
	}
	return len(live)
}

// Random scripts run through failed folds, rejected records, crashes and rebalances. Even seeds use a store whose
// cache holds hardly any key.
func TestRandomProgramsWithCollections(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	tier.Explore(t)
	for seed := *modelSeed; seed < *modelSeed+faketest.Seeds(*modelPrograms); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			storeTest(t, 2, func(c *persistencetest.Cluster) { runMapScripts(t, c, seed) })
		})
	}
}

func runMapScripts(t *testing.T, c *persistencetest.Cluster, seed uint64) {
	random := rand.New(rand.NewPCG(seed, 0))
	spec := flow.Spec[string]{Codec: flow.JSON[string](1), Fold: foldMapScript, Collections: []flow.Collection{randomMaps[0], randomMaps[1], largeEntries},
		Workers: 1 + random.IntN(3), Persist: []flow.Persist{flow.Every(0), flow.Every(100 * time.Millisecond)}[random.IntN(2)]}
	// A large entry is not rejected if its key is deleted before it is written, so no program has both.
	endings := [][]string{{"delete"}, {"delete", "fail", "large output"}, {"fail", "large entry", "large output"}}[random.IntN(3)]
	if len(endings) > 1 {
		spec.Poison = flow.DeadLetters("dead")
	}
	f, err := flow.New(spec)
	require.NoError(t, err)
	group := randomrun.NewGroup(random, func() *persistencetest.Member {
		opts := []persistence.Option{persistence.Kafka(kgo.ProducerBatchMaxBytes(1 << 14))}
		if seed%2 == 0 {
			opts = append(opts, persistence.LocalStore(store.Memory(int64(random.IntN(2)*20_000))))
		}
		return c.Start(runOnModule(f.Run, opts...))
	})
	model := map[string]*modelKey{}
	keys := []string{"k", "k\x01a", "ka", "\xff"}
	for _, key := range keys {
		model[key] = &modelKey{maps: [2]modelMap{{}, {}}}
	}
	group.Join()
	for range 8 {
		var burst []*kgo.Record
		for range random.IntN(25) {
			key, script := keys[random.IntN(len(keys))], randomMapScript(random, endings)
			value, _ := json.Marshal(script)
			model[key].fold(script)
			burst = append(burst, keyed(key, string(value)))
		}
		if random.IntN(2) == 0 {
			c.Settle(group.Members...)
		}
		produceAll(t, c, burst)
		time.Sleep(time.Duration(random.IntN(150)) * time.Millisecond)
		switch random.IntN(5) {
		case 0:
			group.CrashOldest()
			group.Join()
		case 1:
			group.Join()
			if len(group.Members) > 2 {
				require.NoError(t, group.StopOldest())
			}
		}
	}
	c.Settle(group.Members...)
	outputs, dead, entries := map[string][]string{}, map[string]int{}, 0
	for _, r := range c.Read("out") {
		outputs[string(r.Key)] = append(outputs[string(r.Key)], string(r.Value))
	}
	for _, r := range c.Read("dead") {
		dead[string(r.Key)]++
	}
	for len(group.Members) > 1 {
		require.NoError(t, group.StopOldest())
	}
	time.Sleep(15 * time.Second) // a crashed member's session expires
	for key, want := range model {
		require.Equal(t, want.outputs, outputs[key], "outputs of %q", key)
		require.Equal(t, want.dead, dead[key], "dead letters of %q", key)
		for i, m := range randomMaps {
			got := modelMap{}
			for after := (*string)(nil); ; {
				page, err := m.Page(context.Background(), f, key, after, 7)
				require.NoError(t, err)
				for _, e := range page {
					got[e.Key], after = e.Value, &e.Key
				}
				if len(page) < 7 {
					break
				}
			}
			require.Equal(t, want.maps[i], got, "map %d of %q", i, key)
			entries += len(got)
		}
	}
	require.Equal(t, entries, liveCollectionRecords(c), "dropped collections leave no records")
}
