package releases

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"
	"github.com/twmb/franz-go/pkg/sr/srfake"
)

// This file is the model of the program "league". Its keys are players. After the first round, each round changes only a few of them.
// So most results depend on totals, rows and rankings that an earlier member has stored.

const (
	playersTopic   = "players"
	bonusesTopic   = "bonuses"
	standingsTopic = "standings"
	leadersTopic   = "leaders"

	guestTeam      = "guests"
	leadersPerTeam = 2
)

// The IDs of the registry's schemas.
const (
	bonusKeyID = iota + 1
	bonusChangeID
)

func seedLeagueSchemas(registry *srfake.Registry) {
	registry.SeedSchema(bonusesTopic+"-key", 1, bonusKeyID, sr.Schema{
		Schema: `{"type":"record","name":"Key","fields":[{"name":"player","type":"string"}]}`})
	registry.SeedSchema(bonusesTopic+"-value", 1, bonusChangeID, sr.Schema{Schema: `{"type":"record","name":"Envelope","fields":[
		{"name":"before","type":["null",{"type":"record","name":"Value","fields":[{"name":"points","type":"long"}]}],"default":null},
		{"name":"after","type":["null","Value"],"default":null},
		{"name":"source","type":{"type":"record","name":"Source","fields":[{"name":"db","type":"string"}]}},
		{"name":"op","type":"string"}]}`})
}

func (d *deployment) createLeagueTopics() {
	d.Helper()
	for _, topic := range []string{playersTopic, bonusesTopic, standingsTopic, leadersTopic} {
		d.CreateTopic(topic, partitions, map[string]string{"cleanup.policy": "compact"})
	}
}

// goalOf returns the points that a player scores in round n, or 0.
func goalOf(key string, n int) int {
	i := slices.Index(keys, key)
	if n > 1 && i%3 != (n+1)%3 {
		return 0
	}
	return 1 + (5*i+3*n)%7
}

// getsBonusIn reports whether a player's bonus becomes n in round n. Some players have none at first.
func getsBonusIn(key string, n int) bool { return key == keys[(n+3)%len(keys)] }

// teamOf returns a player's team after round n. Each move is to the other team.
func teamOf(key string, n int) string {
	moves := slices.Index(keys, key)
	for round := 1; round <= n; round++ {
		if movesIn(key, round) {
			moves++
		}
	}
	return []string{"blue", "red"}[moves%2]
}

// pointsOf returns the sum of a player's goals and newest bonus after round n.
func pointsOf(key string, n int) int {
	var goals, bonus int
	for round := 1; round <= n; round++ {
		goals += goalOf(key, round)
		if getsBonusIn(key, round) {
			bonus = round
		}
	}
	return goals + bonus
}

func leagueRecords(key string, n int) (records []*kgo.Record) {
	if points := goalOf(key, n); points > 0 {
		goal := fmt.Appendf(nil, `{"Player":%q,"Points":%d}`, key, points)
		records = append(records, &kgo.Record{Partition: partitionOf(key), Key: []byte(key), Value: goal, Timestamp: roundTime(n)})
	}
	if movesIn(key, n) {
		records = append(records, playerChange(key, teamOf(key, n)))
	}
	if getsBonusIn(key, n) {
		records = append(records, bonusChange(key, n))
	}
	return records
}

// playerChange returns a record in Debezium's JSON.
func playerChange(name, team string) *kgo.Record {
	key := fmt.Appendf(nil, `{"name":%q}`, name)
	value := fmt.Appendf(nil, `{"before":null,"after":{"name":%q,"team":%q},"source":{"db":"league"},"op":"u"}`, name, team)
	return &kgo.Record{Topic: playersTopic, Partition: partitionOf(string(key)), Key: key, Value: value}
}

// bonusChange returns a record in Debezium's Avro.
func bonusChange(name string, points int) *kgo.Record {
	const null, present = 0, 2 // the branches of a union
	key := appendAvroString(schemaPrefix(bonusKeyID), name)

	value := append(schemaPrefix(bonusChangeID), null, present)
	value = binary.AppendVarint(value, int64(points))
	value = appendAvroString(value, "league")
	value = appendAvroString(value, "u")
	return &kgo.Record{Topic: bonusesTopic, Partition: partitionOf(string(key)), Key: key, Value: value}
}

type standing struct {
	player, team string
	points       int
}

func (s standing) row() string { return fmt.Sprintf(`{"Team":%q,"Points":%d}`, s.team, s.points) }

// standings returns the players after all rounds, with the best one first.
func (d *deployment) standings() (all []standing) {
	for _, key := range keys {
		all = append(all, standing{key, teamOf(key, d.rounds), pointsOf(key, d.rounds)})
	}
	for _, guest := range d.guests {
		all = append(all, standing{guest, guestTeam, 0})
	}
	slices.SortFunc(all, func(a, b standing) int { return cmp.Or(b.points-a.points, cmp.Compare(a.player, b.player)) })
	return all
}

// checkLeague waits until both output tables have exactly the results of all rounds.
func checkLeague(d *deployment) {
	d.Helper()
	d.awaitStandings()

	lists := map[string][]string{}
	for _, s := range d.standings() {
		if len(lists[s.team]) < leadersPerTeam {
			lists[s.team] = append(lists[s.team], fmt.Sprintf(`{"Key":%q,"Value":%s}`, s.player, s.row()))
		}
	}
	want := map[string]string{}
	for team, list := range lists {
		want[team] = "[" + strings.Join(list, ",") + "]"
	}
	d.awaitRows(leadersTopic, want)
}

func (d *deployment) awaitStandings() {
	d.Helper()
	want := map[string]string{}
	for _, s := range d.standings() {
		want[s.player] = s.row()
	}
	d.awaitRows(standingsTopic, want)
}

// awaitRows waits until an output table has exactly the given rows.
func (d *deployment) awaitRows(topic string, want map[string]string) {
	d.Helper()
	table := d.Copy()
	table.State = topic

	rows := map[string]string{}
	defer func() {
		if !maps.Equal(want, rows) {
			d.Logf("%s has the rows %q instead of %q", topic, rows, want)
		}
	}()
	d.await(fmt.Sprint(topic, " includes round ", d.rounds), func() bool {
		clear(rows)
		for id := range d.Partitions {
			maps.Copy(rows, table.Values(id))
		}
		return maps.Equal(want, rows)
	})
}
