package commitfields

import (
	"reflect"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
)

// fill sets all parts of a value to something other than zero.
func fill(v reflect.Value) {
	switch v.Kind() {
	case reflect.Struct:
		for _, field := range v.Fields() {
			fill(field)
		}
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fill(v.Elem())
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fill(v.Index(0))
	case reflect.String:
		v.SetString("x")
	case reflect.Bool:
		v.SetBool(true)
	default:
		v.Set(reflect.ValueOf(2).Convert(v.Type()))
	}
}

func fullMetadata() (m format.Metadata) {
	fill(reflect.ValueOf(&m).Elem())
	return m
}

const jobSentinel = "first=(job format 2: upgrade the library);format=2;end=9223372036854775807;in=none"

func TestEachStoredFieldHasARule(t *testing.T) {
	require.NoError(t, checkKnown(fullMetadata().RepartitionLock(1), "move"))
}

func TestAPartitionWithOneSourceInheritsExactlyTheRepartitionedFields(t *testing.T) {
	before := fullMetadata()
	before.Backfill = format.Backfill{Recomputed: 3, Resent: 2, Revised: 1, Done: 3} // a running backfill would start again
	after := Repartition(Commits{Own: before, Sources: []format.Metadata{before}, Old: []format.Metadata{before}})

	want := removeIf(before.String(), func(rule format.Rule) bool { return rule&format.Repartitioned == 0 })
	inherited := strings.Replace(after.String(), ";logend=0", "", 1) // the command sets the end
	require.Equal(t, strings.Replace(want, ";format=2", ";"+jobSentinel, 1), inherited)
}

func TestMergedTimesReopenNothing(t *testing.T) {
	const start = "persistence:1;end=0;"
	for _, tc := range []struct{ a, b, want string }{
		{"time=9;quiet=3;jump=20;watermark=9", "time=5;quiet=4;watermark=11", "time=9;quiet=4;jump=20;watermark=11"},
		{"time=9;quiet=3", "time=5", "time=9"},
		{"grace=60,40,10", "grace=50", "grace=50,40,10"},
		{"grace=60,40,10;kept=3", "grace=60,30,0;kept=7", "grace=60,40,0;kept=7"},
		{"grace=60;kept=3", "grace=60", "grace=60"},
		{"grace=0;expiry=5,20,100", "grace=0;expiry=7,10,200", "grace=0;expiry=7,20,100"},
		{"time=9;grace=60", "time=5", "time=9"},
		{"time=9;grace=60", "", "time=9;grace=60"},
	} {
		a, _ := format.ParseMetadata(start + tc.a)
		b, _ := format.ParseMetadata(start + tc.b)
		result, _ := format.ParseMetadata(start + tc.want)
		for _, sources := range [][]format.Metadata{{a, b}, {b, a}, {result, a}, {result, b}} {
			require.Equal(t, start+tc.want, Repartition(Commits{Sources: sources}).String(), "%v", sources)
		}
	}
}

func TestARepartitionListsOnlyTheNamedStatesOfAllSources(t *testing.T) {
	before := format.Metadata{States: []string{"kept", "old"}}
	renamed := format.Metadata{States: []string{"kept", "new"}}
	for _, sources := range [][]format.Metadata{{before, renamed}, {renamed, before}} {
		require.Equal(t, []string{"kept"}, Repartition(Commits{Sources: sources}).States)
	}
	require.Equal(t, []string{"kept", "old"}, before.States)
}

func TestARepartitionRefusesFieldsThatItCannotKeep(t *testing.T) {
	for field, want := range map[string]string{
		"missing=1,4-4": "has 1 undecodable rows",
		"rebuilding=1":  "rebuild has deleted only some snapshots",
		"novel=7":       `the unknown field "novel=7"`,
	} {
		require.ErrorContains(t, CheckRepartition("persistence:1;end=3;"+field), want)
	}
	require.NoError(t, CheckRepartition("another program;novel=7"))
	require.ErrorContains(t, CheckRepartition("persistence:1;end=9223372036854775807;copy=new,7,-1,start"), "only partly copied")
}

func TestACopyKeepsEventTimeAndNoOffsetOfAnotherInput(t *testing.T) {
	const commit = "persistence:1;end=9;own=o;in=a;snap=b;time=5;quiet=4;jump=6;backlog=1-3;watermark=5;grace=60;history=h;progress=2,0,;recover=1;" +
		"timerbacklog=3,7;timerlag=2"
	require.Equal(t, "persistence:1;time=5;jump=6;watermark=5;grace=60;recover=1", Copy(commit, true, false).String())
	require.Equal(t, "persistence:1;backlog=1-3;recover=1", Copy(commit, false, true).String())
}

func TestACopyRefusesWhatItCannotMove(t *testing.T) {
	for fields, want := range map[string]string{
		"own=o":                           "Stateless service or a sink",
		"end=3;links=1":                   "Links or a rekeyed topic",
		"end=3;rebuilding=1":              "complete the rebuild",
		"end=9223372036854775807;grown=2": "run fencectl repartition again",
		"end=3;novel=7":                   `the unknown field "novel=7"`,
	} {
		require.ErrorContains(t, CheckCopy("persistence:1;"+fields), want)
	}
	require.ErrorContains(t, CheckCopy(format.Metadata{Bounded: new(format.BoundedRun)}.String()), "bounded run")
	require.NoError(t, CheckCopy("another program;novel=7"))
}

func TestARepartitionKeepsAnUnfinishedTickOfAnySource(t *testing.T) {
	finished := format.Metadata{Ticks: format.TickClock{Time: 60}}
	unfinished := format.Metadata{Ticks: format.TickClock{Time: 60, Unfinished: 1}}
	for _, sources := range [][]format.Metadata{{finished, unfinished}, {unfinished, finished}} {
		require.Equal(t, unfinished.Ticks, Repartition(Commits{Sources: sources}).Ticks)
	}
}
