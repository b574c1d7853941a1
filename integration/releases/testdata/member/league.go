package main

import (
	"context"
	"errors"
	"flag"

	"github.com/twmb/franz-go/pkg/sr"

	"github.com/kafkafence/persistence/registry"
	avrodebezium "github.com/kafkafence/persistence/registry/debezium"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/debezium"
)

var refuseGuests = flag.Bool("refuse-guests", false, "fail to decode the players of the team \"guests\"")

func init() { programs["league"] = runLeague }

type goal struct {
	Player string
	Points int64
}

type bonus struct {
	Points int64 `avro:"points"`
}

const bonusSchema = `{"type":"record","name":"Bonus","fields":[{"name":"points","type":"long"}]}`

type player struct{ Team team }

type team string

func (t *team) UnmarshalText(text []byte) error {
	if *refuseGuests && string(text) == "guests" {
		return errors.New("guests are refused")
	}
	*t = team(text)
	return nil
}

type standing struct {
	Team   string
	Points int64
}

// runLeague is a job with Total, OuterJoinTables, MapTable and Top, and with Debezium's JSON and Avro. It adds up each player's
// goals and bonus, and keeps the two best players of each team.
func runLeague(ctx context.Context) error {
	client, err := sr.NewClient(sr.URLs(*registryURL))
	if err != nil {
		return err
	}

	config := configWithStores()
	config.DeadLetters = true
	job := newJob(config)
	goals := stream.By(stream.From(job, *input, stream.Source[goal]{}), func(g goal) string { return g.Player })
	bonuses := stream.FromTable(job, "bonuses", avrodebezium.Avro[string, bonus](registry.New(client), `"string"`, bonusSchema))
	players := stream.FromTable(job, "players", debezium.Table[string, player]())

	totals := stream.Total("totals", goals, func(sum int64, e stream.Event[goal]) (int64, error) { return sum + e.Value.Points, nil })
	scores := stream.MapTable(stream.OuterJoinTables("scores", totals, bonuses), addBonus)
	standings := stream.MapTable(stream.OuterJoinTables("standings", scores, players), placeInTeam)
	standings.ToWith("standings", stream.TableTopic[string, standing]{KeyCodec: textCodec})

	teamOf := func(_ string, s standing) (string, bool) { return s.Team, true }
	stream.Top("leaders", standings, 2, teamOf, func(s standing) int64 { return s.Points }).ToTopic("leaders")
	return serveJob(ctx, job)
}

func addBonus(_ string, p stream.Pair[int64, bonus]) (points int64, ok bool) {
	if p.Left != nil {
		points += *p.Left
	}
	if p.Right != nil {
		points += p.Right.Points
	}
	return points, true
}

func placeInTeam(_ string, p stream.Pair[int64, player]) (s standing, ok bool) {
	if p.Right == nil {
		return s, false
	}

	s.Team = string(p.Right.Team)
	if p.Left != nil {
		s.Points = *p.Left
	}
	return s, true
}
