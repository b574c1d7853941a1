package stream_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/stream"
)

func TestOuterJoinTablesFollowsBothSidesAndRepeatsNothing(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	pairs := stream.OuterJoinTables("join", wordTableOf(j, "left"), wordTableOf(j, "right"))
	stream.MapTable(pairs, func(_ string, p stream.Pair[string, string]) (string, bool) {
		return orElse(p.Left, "none") + "+" + orElse(p.Right, "none"), true
	}).ToTopic("out")

	d := driverOf(t, j)
	for _, step := range [][3]string{
		{"left", "1=a 2", "1=a+none"}, {"right", "1=x 2=", "1=a+x 2=none+"}, {"right", "1=x 3", ""}, {"left", "1=a 2", ""},
		{"left", "1=b 1", "1=b+x 1=none+x"}, {"right", "1 2 2", "1 2"},
	} {
		require.Equal(t, step[2], changeRows[string](t, d, step[0], step[1]), step[1])
	}
	require.Zero(t, stream.StoredRecords(d))
}

func TestAFieldThatTheTypeLacksChangesNoPairOrList(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	table := stream.FromTable(j, "in", stream.TableTopic[string, plainAmount]{})
	stream.OuterJoinTables("join", table, wordTableOf(j, "other")).ToTopic("pairs")
	stream.Top("top", table, 1, func(string, plainAmount) (string, bool) { return "all", true }, func(plainAmount) int { return 0 }).ToTopic("lists")

	d := driverOf(t, j)
	for _, value := range []string{`{"N":1,"Tax":1}`, `{"N":1,"Tax":22}`, `{"N":2,"Tax":22}`} {
		require.NoError(t, d.SendRecords(&kgo.Record{Topic: "in", Key: []byte("k"), Value: []byte(value)}))
	}
	require.Len(t, stream.UnreadRecords(d, "pairs"), 2)
	require.Len(t, stream.UnreadRecords(d, "lists"), 2)
}

func TestPairsAndListsCrossLinksWithTheCodecOfTheirRows(t *testing.T) {
	type change = stream.Row[string, *protoText]
	const key = "\x80"
	j := stream.NewJob("j", stream.Config{})
	table := stream.FromTable(j, "in", stream.TableTopic[string, *protoText]{Codec: protoTexts})
	pairs := behindLink("a", stream.OuterJoinTables("join", table, wordTableOf(j, "other")).Rows())
	top := stream.Top("top", table, 2, func(string, *protoText) (int, bool) { return 0, true }, func(p *protoText) string { return p.text })
	lists := behindLink("b", top.Rows())
	best := behindLink("c", stream.MapTable(top, func(_ int, list []change) (*protoText, bool) { return *list[0].Value, true }).Rows())

	a, b := &protoText{"a"}, &protoText{"b"}
	require.NoError(t, stream.SendRows(driverOf(t, j), "in", change{key, &a}, change{"k", &b}))
	require.Equal(t, stream.Pair[*protoText, string]{Left: &a}, *(*pairs)[0].Value)
	require.Equal(t, []change{{"k", &b}, {key, &a}}, *(*lists)[1].Value)
	require.Equal(t, b, *(*best)[1].Value)
}

func TestARowWhoseValueIsNilIsNotAbsentBehindALink(t *testing.T) {
	j := stream.NewJob("j", stream.Config{})
	table := stream.MapTable(wordTableOf(j, "in"), func(_, _ string) ([]string, bool) { return nil, true })
	pairs := behindLink("a", stream.OuterJoinTables("join", table, wordTableOf(j, "other")).Rows())
	lists := behindLink("b", stream.Top("top", table, 1, func(string, []string) (int, bool) { return 0, true }, func([]string) int { return 0 }).Rows())

	require.NoError(t, driverOf(t, j).SendRecords(rowRecords("in", 0, "k=a")...))
	require.NotNil(t, (*pairs)[0].Value.Left)
	require.NotNil(t, (*(*lists)[0].Value)[0].Value)
}
