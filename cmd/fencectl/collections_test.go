package main

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

func headRecord(key string, collections ...format.Collection) *kgo.Record {
	var list []byte
	for _, c := range collections {
		list = format.AppendCollection(list, c)
	}
	return &kgo.Record{Key: []byte(key), Value: []byte("{}"), Headers: []kgo.RecordHeader{{Key: format.FlowCollections, Value: list}}}
}

// entryRecord returns an entry, or its tombstone if value is nil.
func entryRecord(id format.CollectionID, keyType, subkey string, value []byte) *kgo.Record {
	tag := format.EntryTag{Collection: id.Name, KeyType: keyType, Codec: "json/1"}
	return &kgo.Record{Key: id.EntryKey(subkey), Value: value, Headers: []kgo.RecordHeader{format.KindEntry.Header(), {Key: format.FlowCodec, Value: []byte(tag.String())}}}
}

func cleanupRecord(id format.CollectionID) *kgo.Record {
	return &kgo.Record{Key: id.CleanupKey(), Value: []byte{}, Headers: []kgo.RecordHeader{format.KindCleanup.Header()}}
}

// newCollectionsFixture returns a fixture with one partition, whose snapshot topic has the given records, and whose
// group has a matching commit in the given format.
func newCollectionsFixture(t *testing.T, snapshotFormat int, records ...*kgo.Record) *repartitionFixture {
	t.Helper()
	s := newRepartitionFixture(t, 1)
	for _, r := range records {
		r.Topic, r.Headers = "counts", format.AppendCommittable(r.Headers, 0, "")
	}
	require.NoError(t, s.cl.ProduceSync(s.ctx, records...).FirstErr())
	var offsets kadm.Offsets
	offsets.Add(kadm.Offset{Topic: "in", LeaderEpoch: -1, Metadata: format.Metadata{End: int64(len(records)), Format: snapshotFormat, StreamTime: 5000}.String()})
	require.NoError(t, s.adm().CommitAllOffsets(s.ctx, "g", offsets))
	return s
}

var verifyArgs = []string{"verify", "--group", "g", "--input", "in", "--snapshots", "counts"}

func TestCommandsShowCollections(t *testing.T) {
	t.Parallel()
	items, hours := format.CollectionID{Key: "ann", Name: "items", Generation: 2}, format.CollectionID{Key: "ann", Name: "hours", Generation: 3}
	dropped := format.CollectionID{Key: "ann", Name: "items", Generation: 1}
	s := newCollectionsFixture(t, 2,
		entryRecord(dropped, "string", "old", []byte("0")), cleanupRecord(dropped),
		entryRecord(items, "string", "pen", []byte("1")), entryRecord(items, "string", "ink", []byte("2")), entryRecord(items, "string", "ink", nil),
		entryRecord(hours, "int", "\x80\x00\x00\x00\x00\x00\x00\x0a", []byte("3")), entryRecord(hours, "int", "\x7f\xff\xff\xff\xff\xff\xff\xfe", []byte("4")),
		headRecord("ann", format.Collection{Name: "items", Generation: 2, Len: 1}, format.Collection{Name: "hours", Generation: 3, Len: 2}))
	call := func(status int, args ...string) (string, string) {
		return s.call(status, append(args, "--snapshots", "counts")...)
	}

	text, _ := call(exitOK, "keys", "-o", "json")
	require.Len(t, s.objects(text), 1)
	require.Equal(t, map[string]any{"items": 1.0, "hours": 2.0}, s.objects(text)[0]["collections"])
	text, _ = call(exitOK, "history", "ann")
	require.Contains(t, text, "hours=2,items=1")
	text, note := call(exitOK, "get", "ann")
	require.Equal(t, "{}", text)
	require.Contains(t, note, "hours=2,items=1")
	call(exitProblem, "get", formatText(items.EntryKey("pen")))

	text, _ = call(exitOK, "entries", "ann")
	require.Regexp(t, `^COLLECTION.*\nhours +-2 +1 +6 +4\nhours +10 +1 +5 +3\nitems +pen +1 +2 +1\n$`, text)
	text, note = call(exitOK, "entries", "ann", "--collection", "hours", "--limit", "1", "-o", "json")
	require.JSONEq(t, `{"partition":0,"collection":"hours","subkey":-2,"codec":"json/1","log_offset":6,"value_base64":"NA=="}`, text)
	require.Contains(t, note, "1 of 2 entries")
	_, note = call(exitOK, "entries", "ann", "--collection", "item")
	require.Contains(t, note, "the collections of key ann are: hours=2,items=1")
	call(exitProblem, "entries", "bob")

	text, _ = s.call(exitOK, append(verifyArgs, "-o", "json")...)
	require.Subset(t, s.objects(text)[0], map[string]any{"entries": 3.0, "pending_cleanups": 1.0})
}

func TestVerifyFindsDamagedCollections(t *testing.T) {
	t.Parallel()
	id := func(key string) format.CollectionID { return format.CollectionID{Key: key, Name: "m", Generation: 1} }
	entry := func(key string) *kgo.Record { return entryRecord(id(key), "string", "a", []byte("1")) }
	s := newCollectionsFixture(t, 2,
		entry("short"), headRecord("short", format.Collection{Name: "m", Generation: 1, Len: 2}),
		entry("stray"), headRecord("stray"),
		entry("hidden"), headRecord("hidden", format.Collection{Name: "m", Generation: 1, Len: 1, Low: "b"}),
		entry("doomed"), cleanupRecord(id("doomed")), headRecord("doomed", format.Collection{Name: "m", Generation: 1, Len: 1}))
	text, _ := s.call(exitProblem, verifyArgs...)
	for _, want := range []string{"short: the snapshot counts 2 entries, but the topic has 1", "stray: 1 entries of generation 1 have neither",
		"hidden: 1 entries sort before", "doomed: it has a cleanup record"} {
		require.Contains(t, text, "CollectionsDamaged: collection m of key "+want)
	}
}

func TestCommandsRefuseANewerFormat(t *testing.T) {
	t.Parallel()
	s := newCollectionsFixture(t, 2, headRecord("ann"),
		&kgo.Record{Key: []byte(format.KeyPrefix + "X"), Value: []byte("1"), Headers: []kgo.RecordHeader{format.Kind("index").Header()}})
	s.expand("in", 2)
	for _, args := range [][]string{{"keys"}, {"get", "ann"}, {"entries", "ann"}, {"history", "ann"}, verifyArgs, repartitionArgs} {
		_, note := s.call(exitIncomplete, append(slices.Clone(args), "--snapshots", "counts")...)
		require.Contains(t, note, `unknown record kind "index"`, args)
	}
	s = newCollectionsFixture(t, 3, headRecord("ann"))
	s.expand("in", 2)
	for _, args := range [][]string{verifyArgs, repartitionArgs} {
		_, note := s.call(exitIncomplete, args...)
		require.Contains(t, note, "unknown snapshot format 3", args)
	}
	require.Equal(t, 1, s.partitions("counts"))
}

// contents returns the collections in a snapshot partition.
func (s *repartitionFixture) contents(partition int32) *format.Inventory {
	s.Helper()
	contents := format.NewInventory()
	for _, r := range s.read("counts", partition) {
		id, err := format.Identify(r)
		require.NoError(s, err)
		require.NoError(s, contents.Add(id, r, true))
	}
	return contents
}

// After each interruption, every key is in one partition with all its entries, and the commits keep the format.
func TestRepartitionOfCollectionsSurvivesInterruptions(t *testing.T) {
	const perTransaction = 4
	setSnapshotsPerTransaction(t, perTransaction)
	for seed := range faketest.Seeds(3) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			r := rand.New(rand.NewPCG(seed, 2))
			var records []*kgo.Record
			want := make(map[string]int)
			for _, key := range keysUpTo(8) {
				id, dropped := format.CollectionID{Key: key, Name: "m", Generation: 2}, format.CollectionID{Key: key, Name: "m", Generation: 1}
				want[key] = 1 + r.IntN(3*perTransaction)
				for i := range want[key] {
					records = append(records, entryRecord(id, "string", fmt.Sprint(i), []byte(key)))
				}
				records = append(records, entryRecord(dropped, "string", "old", []byte("1")), cleanupRecord(dropped),
					headRecord(key, format.Collection{Name: "m", Generation: 2, Len: want[key]}))
			}
			s, to := newCollectionsFixture(t, 2, records...), 2+r.IntN(2)
			s.expand("in", to)
			args := slices.Concat(repartitionArgs, []string{"--settled", "--partitioner", "murmur2"})
			for nth, status := 3*to, exitIncomplete; status != exitOK; nth += 1 + r.IntN(6) {
				status = s.crash(nth, r.IntN(2) == 0, args)
				require.NotEqual(t, exitProblem, status)
				s.fence(to)
				s.cl = s.client() // a new client sees the added partitions
				got := make(map[string]int)
				for partition := range int32(s.partitions("counts")) {
					contents := s.contents(partition)
					for _, key := range contents.Keys() {
						got[key] += len(contents.Visible(key))
						require.True(t, status != exitOK || murmur2([]byte(key), to) == partition)
					}
				}
				require.Equal(t, want, got)
				committed, err := s.adm().FetchOffsets(s.ctx, "g")
				require.NoError(t, err)
				committed.Each(func(o kadm.OffsetResponse) {
					meta, _ := format.ParseMetadata(o.Metadata)
					require.Equal(t, 2, meta.Format, o.Metadata)
					require.True(t, status != exitOK || meta.StreamTime == 5000, o.Metadata)
				})
			}
			text, _ := s.call(exitOK, append(verifyArgs, "-o", "json")...)
			cleanups := 0.0
			for _, row := range s.objects(text) {
				cleanups += row["pending_cleanups"].(float64)
			}
			require.EqualValues(t, len(want), cleanups)
			for _, record := range s.read("counts", 0)[len(records):] {
				require.Equal(t, format.HasKeyPrefix(record.Key), format.KindOf(record.Headers) != format.KindSnapshot, "tombstones have a kind too")
			}
		})
	}
}

// fence ends the transactions that a crashed run has left open.
func (s *repartitionFixture) fence(partitions int) {
	s.Helper()
	for id := range int32(partitions) {
		cl := s.client(kgo.TransactionalID(format.TransactionalID("p", id)))
		_, _, err := cl.ProducerID(s.ctx)
		require.NoError(s, err)
		cl.Close()
	}
}

func TestRepartitionIgnoresWatermarkRecords(t *testing.T) {
	t.Parallel()
	s := newCollectionsFixture(t, 0, ofFlow(headRecord(keyWith(t, "k", map[int]int32{2: 1}))))
	s.expand("in", 2)
	watermarks := func(partition int32, n int, at time.Time) (all []*kgo.Record) {
		for range n {
			all = append(all, &kgo.Record{Topic: "in", Partition: partition, Timestamp: at,
				Headers: []kgo.RecordHeader{{Key: format.FlowWatermark, Value: format.Watermark{Source: "s", Partitions: 1, Time: 1}.Bytes()}}})
		}
		return all
	}
	s.write(0, time.Now().Add(-time.Hour), keyWith(t, "k", map[int]int32{2: 1}))
	require.NoError(t, s.client().ProduceSync(s.ctx, append(watermarks(0, 1500, time.Now()), watermarks(1, 1, time.Now().Add(-time.Hour))...)...).FirstErr())
	var offsets kadm.Offsets
	offsets.Add(kadm.Offset{Topic: "in", At: 1501, LeaderEpoch: -1, Metadata: format.Metadata{End: 1}.String()})
	require.NoError(t, s.adm().CommitAllOffsets(s.ctx, "g", offsets))

	_, note := s.repartition(exitProblem, "--dry-run")
	require.Contains(t, note, "no record in the new partitions of in is older than")
	s.repartition(exitOK, "--settled") // it finds the last event, which shows how state is keyed
}
