package format

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

func TestHeadersRoundTripWithUserHeaders(t *testing.T) {
	mine := []kgo.RecordHeader{{Key: "codec", Value: []byte("json")}}
	all := NewHeaders(1) // the test exceeds this capacity
	first, second, third := all.WithSource(mine, 17), all.WithSource(mine[:1:1], 4), all.WithSource(mine, Unknown)
	last := AppendCommittable(all.WithSource(nil, 18), 12, "3Qm1bJ0hT0ih2DvYl6ZPZw")
	require.Equal(t, []kgo.RecordHeader{{Key: "codec", Value: []byte("json")}, {Key: "persistence.source-offset", Value: []byte("17")}}, first, "the stored format must not change")
	require.Equal(t, []kgo.RecordHeader{{Key: "codec", Value: []byte("json")}, {Key: "persistence.source-offset", Value: []byte("4")}}, second)
	require.Equal(t, mine, third, "an unknown source writes no header")
	require.Equal(t, []kgo.RecordHeader{
		{Key: "persistence.source-offset", Value: []byte("18")},
		{Key: "persistence.committable-offset", Value: []byte("12")},
		{Key: "persistence.input-id", Value: []byte("3Qm1bJ0hT0ih2DvYl6ZPZw")},
	}, last)
	require.Len(t, AppendCommittable(nil, 12, ""), 1, "brokers without topic ids")

	user, source, committable := SplitHeaders(append(first, last[1:]...))
	require.Equal(t, mine, user)
	require.EqualValues(t, 17, source)
	require.EqualValues(t, 12, committable)
	id, secondary := InputsOf(last)
	require.Equal(t, "3Qm1bJ0hT0ih2DvYl6ZPZw", id)
	require.Empty(t, secondary)
}

func TestHeadersOfSeveralInputs(t *testing.T) {
	hs := AppendInput(AppendInput(AppendCommittable(nil, 12, "3Qm1bJ0hT0ih2DvYl6ZPZw"), "profiles", 7), "a.b_c-d", 0)
	require.Equal(t, []kgo.RecordHeader{
		{Key: "persistence.committable-offset", Value: []byte("12")},
		{Key: "persistence.input-id", Value: []byte("3Qm1bJ0hT0ih2DvYl6ZPZw")}, // the topic ID comes first
		{Key: "persistence.input-id", Value: []byte("profiles=7")},
		{Key: "persistence.input-id", Value: []byte("a.b_c-d=0")},
	}, hs, "the stored format must not change")
	id, secondary := InputsOf(hs)
	require.Equal(t, "3Qm1bJ0hT0ih2DvYl6ZPZw", id)
	require.Equal(t, map[string]int64{"profiles": 7, "a.b_c-d": 0}, secondary)
	user, _, committable := SplitHeaders(hs)
	require.Empty(t, user)
	require.EqualValues(t, 12, committable)

	id, secondary = InputsOf(AppendInput(AppendCommittable(nil, 12, ""), "profiles", 7))
	require.Empty(t, id, "brokers without topic ids")
	require.Equal(t, map[string]int64{"profiles": 7}, secondary)
}

func TestUnknownHeadersOfTheLibraryAreNotUserHeaders(t *testing.T) {
	mine := kgo.RecordHeader{Key: "persistence", Value: []byte("1")}
	user, source, _ := SplitHeaders([]kgo.RecordHeader{{Key: "persistence.later", Value: []byte("1")}, mine, {Key: SourceOffset, Value: []byte("7")}})
	require.Equal(t, []kgo.RecordHeader{mine}, user)
	require.EqualValues(t, 7, source)
}

// The headers of several records share an array, so appending to one must not overwrite the next.
func TestAppendingHeadersDoesNotAffectOtherRecords(t *testing.T) {
	mine := make([]kgo.RecordHeader, 1, 4)
	all := NewHeaders(4)
	hs := [][]kgo.RecordHeader{all.WithSource(nil, 1), all.WithSource(nil, 2), all.WithSource(mine, Unknown), all.WithSource(nil, 3)}
	for _, h := range hs {
		AppendRebuild(h)
	}
	require.Equal(t, "2", string(hs[1][0].Value))
	require.Equal(t, "3", string(hs[3][0].Value))
	require.Empty(t, mine[:2][1], "the caller's slice is left alone")
}

func TestMissingOrMalformedHeadersGiveNoOffsets(t *testing.T) {
	for name, hs := range map[string][]kgo.RecordHeader{
		"none":     nil,
		"text":     {{Key: SourceOffset, Value: []byte("x")}, {Key: CommittableOffset, Value: []byte("")}},
		"negative": {{Key: SourceOffset, Value: []byte("-4")}},
	} {
		_, source, committable := SplitHeaders(hs)
		require.Equal(t, Unknown, source, name)
		require.Equal(t, Unknown, committable, name)
	}
}

func TestMetadataRoundTrip(t *testing.T) {
	for want, m := range map[string]Metadata{
		"persistence:1;end=42;own=1h2k9q;txn=7":                   {End: 42, Owner: "1h2k9q", Transaction: "7"},
		"persistence:1;end=9;own=1h2k9q":                          {End: 9, Owner: "1h2k9q"},
		"persistence:1;end=9;markers=2":                           {End: 9, Markers: 2},
		"persistence:1;end=0":                                     {End: 0},
		"persistence:1;end=9;own=o;in=i;snap=s":                   {End: 9, Owner: "o", Input: "i", Snapshots: "s"},
		"persistence:1;end=9;further=a,b":                         {End: 9, Secondary: []string{"a", "b"}},
		"persistence:1;end=9;former=a:x,b:y":                      {End: 9, Former: []string{"a:x", "b:y"}},
		"persistence:1;end=9223372036854775807;in=i;first=orders": {End: math.MaxInt64, Input: "i", Primary: "orders"},
	} {
		require.Equal(t, want, m.String(), "the stored format must not change")
		got, ok := ParseMetadata(want)
		require.True(t, ok)
		require.Equal(t, m, got)
	}
	got, ok := ParseMetadata("persistence:1;new=x;end=9;txn=a")
	require.True(t, ok, "unknown fields are skipped")
	require.Equal(t, Metadata{End: 9, Transaction: "a"}, got)
}

func TestMostRecentlyRemovedInputsAreRecorded(t *testing.T) {
	m := Metadata{Secondary: []string{"a", "b", "empty", "missing"}, SecondaryIDs: []string{"1", "2", ""}, Former: []string{"c:3", "d:4", "e:5"}}
	require.Equal(t, []string{"b:2", "c:3", "e:5"}, m.RemovedInputs([]string{"a", "d"}))
	require.Equal(t, []string{"a:1", "b:2", "c:3", "d:4"}, m.RemovedInputs(nil))
	for topic, id := range map[string]string{"b": "2", "e": "5", "empty": "", "missing": "", "never": ""} {
		require.Equal(t, id, m.IDOf(topic), topic)
	}
}

func TestForeignMetadataIsRejected(t *testing.T) {
	for _, s := range []string{"", "member-1", "persistence:2;end=4", "persistence:1", "persistence:1;end=-3", "persistence:1;end=x"} {
		_, ok := ParseMetadata(s)
		require.False(t, ok, s)
	}
}

// A stateless service records no log end, but its metadata still names the transaction.
func TestMetadataWithoutState(t *testing.T) {
	m := Metadata{End: Unknown, Owner: "o", Transaction: "7", Input: "i"}
	require.Equal(t, "persistence:1;own=o;txn=7;in=i", m.String(), "the stored format must not change")
	got, hasEnd := ParseMetadata(m.String())
	require.False(t, hasEnd)
	require.Equal(t, m, got)
}

// The count is stored in a further InputID header, and the first one stays the topic ID.
func TestThePartitionCountChangesNothingForOtherReaders(t *testing.T) {
	for _, topicID := range []string{"3Qm1bJ0hT0ih2DvYl6ZPZw", ""} {
		without := AppendCommittable(nil, 12, topicID)
		require.Zero(t, PartitionsOf(without))

		hs := AppendPartitions(without, 24)
		require.Equal(t, 24, PartitionsOf(hs))
		require.Len(t, hs, 3)
		require.Equal(t, topicID, string(hs[1].Value))
		require.Equal(t, InputID, hs[2].Key)

		id, secondary := InputsOf(hs)
		require.Equal(t, topicID, id)
		require.Empty(t, secondary)
	}
}
