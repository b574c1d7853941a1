package format

import (
	"math"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// recordedCommits have every field. Their bytes are stored in Kafka, and must not change.
var recordedCommits = []struct {
	text     string
	metadata Metadata
}{
	{
		"persistence:1;end=1;offset=2;start=59;own=o;txn=t;in=i;snap=s;infrom=3;gen=4;since=5;addr=h:80;shared=n;further=a,b;ids=A,B;former=c:C,d:D;" +
			"first=p;firstend=6;time=7;quiet=8;jump=9;delay=10;backlog=11-14,13,12;watermark=15;timers=16,17,18,19,20;timerbacklog=21,22;" +
			"timerlag=23;ticks=24,25,26;grace=27,28,29;kept=30;expiry=31,0,0,32,33;needs=34;missing=3,35-36,37-37;listed=1;returning=1;" +
			"member=m;backfill=38,39,40,41,42,a2V5;revised=43;tombstones=44,45;deleted=46:47:48,,49:50;history=h;progress=2,0,;room=51;" +
			"markers=52;nomarkers=1;states=x,y;fields=a.1.AAAA,b.2.*ff;recover=1;partitions=53;initial=54;keys=0;drain=55;drainends=56,0;backlogin=q;backlogend=58;links=1;copy=r,57,-1,start",
		Metadata{
			End: 1, Offset: 2, HasOffset: true, Owner: "o", Transaction: "t", Input: "i", Snapshots: "s", InputsFrom: 3, HasInputsFrom: true,
			Generation: 4, Since: 5, Address: "h:80", Shared: "n",
			Secondary: []string{"a", "b"}, SecondaryIDs: []string{"A", "B"}, Former: []string{"c:C", "d:D"}, Primary: "p", PrimaryEnd: 6,
			StreamTime: 7, QuietSince: 8, Jump: 9, ArrivalDelay: 10, Watermark: 15,
			Backlog:      Backlog{From: 11, End: 14, RebuiltAt: 13, MaySkipBelow: 12},
			Timers:       TimerClock{At: 16, Lag: 17, StoppedAt: 18, Gap: TimerGap{From: 19, Until: 20}},
			TimerBacklog: TimerBacklog{End: 21, TakenAt: 22}, TimerLagEnd: 23,
			Ticks:   TickClock{Time: 24, Unfinished: 25, Intervals: 26},
			Grace:   &Grace{Period: 27, Closed: 28, Earlier: 29, KeptFrom: 30, Expiry: Expiry{Closed: 31, Reached: 32, ReachedAt: 33, Borrowed: true}},
			Needs:   TimeNeed{Kind: NeedsFrom, From: 34},
			Missing: MissingRows{Count: 3, Ranges: []OffsetRange{{35, 36}, {37, 37}}, IsListed: true, MayReturn: true}, Member: "m",
			Backfill:   Backfill{Recomputed: 38, Resent: 39, Done: 40, Keys: 41, TotalKeys: 42, After: "key", Revised: 43},
			Tombstones: NeededTombstones{Since: 44, From: 45, Counts: []TombstoneCount{{46, 47, 48}, {}, {49, 50, Unknown}}},
			History:    "h", Progress: "2,0,", ProgressRoom: 51, Markers: 52, NoMarkers: true, States: []string{"x", "y"}, Fields: []string{"a.1.AAAA", "b.2.*ff"}, RecoversKeys: true,
			Partitions: 53, InitialPartitions: 54, Keys: NoKeys, Draining: true, DrainEnd: 55, DrainEnds: []int64{56, 0}, BacklogIn: "q",
			BacklogEnd: 58, HasBacklogEnd: true, Start: 59, HasStart: true,
			HasLinks: true, Copy: StateCopy{Topic: "r", OldEnd: 57, FirstInDoubt: -1, ResumeAt: "start"},
		},
	},
	{
		"persistence:1;first=(job format 2: upgrade the library);format=2;end=9223372036854775807;in=none;logend=9223372036854775807;" +
			"offset=0;txn=t;input=i;snap=s;infrom=0;keys=1;drain=0;copy=r,0,0,;rebuilding=1;bounded=1,L2,L;newest=3;stage=2",
		Metadata{
			JobFormat2: true, Format: 2, End: math.MaxInt64, HasOffset: true, Transaction: "t", Input: "i", Snapshots: "s", HasInputsFrom: true,
			Keys: SomeKeys, Draining: true, Copy: StateCopy{Topic: "r"}, Rebuilding: true,
			Bounded: &BoundedRun{Ends: []InputEnd{{1, false}, {2, true}, {Unknown, true}}, Newest: 3, Stage: Complete},
		},
	},
}

// irregularFields maps fields that String never writes to what a parser keeps of them.
var irregularFields = map[string]string{
	"own=o;;;end=4;novel=1;=;txn":                     ";end=4;own=o",
	"end=4;end=x;time=5;time=-1":                      "",
	"offset;infrom=x;drain=-1;recover=0;keys":         ";offset=0;infrom=0;recover=1;keys=1;drain=0",
	"gen=4;gen=3000000000;initial=2;initial=-2":       ";gen=4",
	"room=9;room=70000;room=-1;room=+3":               ";room=9",
	"further=a;further=;drainends=1;drainends=x,2":    ";further=;drainends=1,0,2",
	"listed=1;member=m;missing=1,4-4;returning=0":     ";missing=1,4-4;returning=1",
	"deleted=1:2;tombstones=3,4":                      ";tombstones=3,4",
	"revised=2;backfill=1,1,1,0,0,":                   ";backfill=1,1,1,0,0,",
	"kept=2;expiry=3;grace=1":                         ";grace=1;kept=2;expiry=3,0,0",
	"kept=2;logend=3;input=i;format=2;bounded=1":      "",
	"first=(job format 2: upgrade the library);stage": ";first=(job format 2: upgrade the library);format=0;end=9223372036854775807;in=none;bounded=",
}

func TestTheBytesOfEachMetadataFieldStayTheSame(t *testing.T) {
	for _, commit := range recordedCommits {
		require.Equal(t, commit.text, commit.metadata.String())
		parsed, _ := ParseMetadata(commit.text)
		require.Equal(t, commit.metadata, parsed)
	}

	for field := range reflect.TypeFor[Metadata]().Fields() {
		isRecorded := false
		for _, commit := range recordedCommits {
			isRecorded = isRecorded || !reflect.ValueOf(commit.metadata).FieldByName(field.Name).IsZero()
		}
		require.True(t, isRecorded, "add %s to the table, and to a recorded commit", field.Name)
	}
}

func TestIrregularMetadataIsReadTheSame(t *testing.T) {
	for fields, want := range irregularFields {
		parsed, _ := ParseMetadata(metadataV1 + ";" + fields)
		require.Equal(t, metadataV1+want, parsed.String(), fields)
	}
}

func TestEncodingALoopsCommitAllocatesOnlyTheResult(t *testing.T) {
	const id = "3Qm1bJ0hT0ih2DvYl6ZPZw"
	m := Metadata{End: 1042, Owner: "1h2k9q7w3x0ab", Transaction: "7", Input: id, Snapshots: id, Generation: 120, Since: 1797735000}
	require.EqualValues(t, 1, testing.AllocsPerRun(10, func() { _ = m.String() }))
}

// Whatever is parsed must be encoded in a form that is read back whole, also among unknown fields, and in the recorded order.
func FuzzParseMetadata(f *testing.F) {
	for _, commit := range recordedCommits {
		f.Add(strings.TrimPrefix(commit.text, metadataV1+";"))
	}
	for fields := range irregularFields {
		f.Add(fields)
	}

	f.Fuzz(func(t *testing.T, fields string) {
		parsed, hasEnd := ParseMetadata(metadataV1 + ";" + fields)
		encoded := parsed.String()

		again, stillHasEnd := ParseMetadata(strings.ReplaceAll(encoded, ";", ";novel=1;"))
		require.Equal(t, encoded, again.String())
		require.Equal(t, hasEnd, stillHasEnd)

		for _, commit := range recordedCommits {
			if commit.metadata.hasSentinel() == parsed.hasSentinel() {
				require.Equal(t, sharedNames(commit.text, encoded), sharedNames(encoded, commit.text))
			}
		}
	})
}

// sharedNames returns the names of the fields that both texts have, in the order of the first.
func sharedNames(first, second string) []string {
	names := func(text string) (all []string) {
		for field := range strings.SplitSeq(text, ";") {
			name, _, _ := strings.Cut(field, "=")
			all = append(all, name)
		}
		return all
	}
	others := names(second)
	return slices.DeleteFunc(names(first), func(name string) bool { return !slices.Contains(others, name) })
}
