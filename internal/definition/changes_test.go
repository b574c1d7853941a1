package definition

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// storedSample is a record of format 1. It must stay readable.
const storedSample = `{"Format":1,"Revision":1,"Description":{"Job":"j","Steps":[` +
	`{"Name":"source-in","Kind":"source","Group":"j.source-in","StateTopic":"j.source-in.state","Inputs":[{"Topic":"in"}],"Links":["j.sum.in.source-in"]},` +
	`{"Name":"sum","Kind":"fold","Group":"j.sum","StateTopic":"j.sum.state",` +
	`"Inputs":[{"Topic":"j.sum.in.source-in","From":"source-in","Values":{"Codec":"json","Version":2,"Reads":2,"Fields":{"$":"object","$.A":"integer"}}}],` +
	`"Outputs":["out"],"Key":"string","State":{"Codec":"json","Version":2,"Reads":2,"Fields":{"$":"object","$.A":"integer"}},"InOrder":true}],` +
	`"LateTopic":"j.late"},"Removed":["gone"]}`

func parseLines(lines []byte) (Definition, error) {
	var records []*kgo.Record
	for line := range bytes.Lines(lines) {
		records = append(records, &kgo.Record{Value: line})
	}
	return Parse("j", records)
}

func sampleDefinition(t *testing.T) Definition {
	d, err := parseLines([]byte(storedSample))
	require.NoError(t, err)
	return d
}

func TestTheStoredFormat(t *testing.T) {
	require.JSONEq(t, storedSample, string(sampleDefinition(t).Encode()))
	for text, want := range map[string]string{`{"Description":7,"Format":6}`: "upgrade the library", `{}`: "is not a definition", `x`: "is not a definition"} {
		_, err := parseLines([]byte(storedSample + "\n" + text))
		require.ErrorContains(t, err, want)
	}
}

func FuzzParseDefinition(f *testing.F) {
	f.Add([]byte(storedSample))
	f.Add([]byte(storedSample + "\n" + `{"Format":1,"Revision":2,"Description":{"Job":"j","Steps":[{"Name":"sum","Kind":"fold","State":{"Codec":"json","Version":2}}]}}`))
	f.Fuzz(func(t *testing.T, lines []byte) {
		d, err := parseLines(lines)
		if err != nil || d.Revision == 0 {
			return
		}
		sample := sampleDefinition(t).Description
		_, _ = d.Evolve(sample, nil) // none of these may panic
		d.Description.OutdatedBy(sample)
		sample.OutdatedBy(d.Description)
		d.Description.ACLs()
		d.Revision = 1
		again, err := parseLines(d.Encode())
		require.NoError(t, err)
		require.Equal(t, d.Encode(), again.Encode())
	})
}

func TestChangesOfAStep(t *testing.T) {
	const rolls, stops = "rolls", "needs a stop"
	for i, c := range []struct {
		change func(s *Step)
		want   string
	}{
		{func(s *Step) {}, rolls},
		{func(s *Step) { s.State.Fields["$.B"] = "string" }, stops},
		{func(s *Step) { s.State.Reads, s.State.Fields["$.B"] = 3, "string" }, rolls}, // to WriteOlder
		{func(s *Step) { s.Inputs[0].Values.Fields["$.B"] = "string" }, rolls},
		{func(s *Step) { delete(s.State.Fields, "$.A") }, "field $.A would be erased"},
		{func(s *Step) {
			s.State = &Encoding{Codec: "json", Version: 3, Reads: 3, Fields: map[string]string{"$": "object"}}
		}, stops},
		{func(s *Step) { delete(s.Inputs[0].Values.Fields, "$.A") }, rolls},
		{func(s *Step) { s.State.Version, s.State.Reads, s.State.Fields["$.A"] = 3, 3, "string" }, "without an upgrade from codec version 2"},
		{func(s *Step) { s.State.Reads, s.State.Upgrades, s.State.Fields["$.A"] = 3, true, "string" }, rolls},
		{func(s *Step) { s.Inputs[0].Values.Version, s.Inputs[0].Values.Reads = 3, 3 }, stops},
		{func(s *Step) { v := s.Inputs[0].Values; v.Reads, v.Upgrades, v.Fields["$.A"] = 3, true, "string" }, rolls}, // to WriteOlder
		{func(s *Step) { s.Inputs[0].Values.Version = 1 }, rolls},                                                    // back to WriteOlder
		{func(s *Step) { s.State.Fields["$.A"] = "float" }, stops},
		{func(s *Step) { s.Inputs[0].Values.Fields["$.A"] = "float" }, stops},
		{func(s *Step) { s.Outputs = nil }, stops},
		{func(s *Step) { s.ComputedOutputs = map[string][]string{"new": s.Outputs} }, stops}, // an old member would drop its replays
		{func(s *Step) { s.Links = []string{"j.next.in.sum"} }, stops},
		{func(s *Step) { s.Kind = KindCount }, "its kind changed from fold to count"},
		{func(s *Step) { s.Key = "integer" }, "its key type changed"},
		{func(s *Step) { s.Windows = "tumbling(1s,0s)" }, "its windows changed"},
		{func(s *Step) { s.Inputs = append(s.Inputs, Input{Topic: "more"}) }, "its inputs changed"},
		{func(s *Step) { s.InOrder = false }, "no longer takes events in time order"},
		{func(s *Step) { s.State.Codec = "proto" }, "in its state, the codec changed from json to proto"},
		{func(s *Step) { s.Inputs[0].Values.Version, s.Inputs[0].Values.Reads = 1, 1 }, "in the events from step source-in, the codec's version fell from 2 to 1"},
		{func(s *Step) { s.State.Fields["$.A"] = "string" }, "field $.A changed from integer to string"},
		{func(s *Step) { s.State.Fields = map[string]string{"$": "object", "$.B": "integer"} }, "field $.A may have been renamed to $.B"},
	} {
		stored := sampleDefinition(t)
		proposed := stored.Description.Clone()
		c.change(&proposed.Steps[1])
		next, err := stored.Evolve(proposed, nil)
		require.Equal(t, sampleDefinition(t), stored, "case %d has modified its argument", i)
		if c.want == rolls || c.want == stops {
			require.NoError(t, err, i)
			require.Equal(t, c.want == stops, len(stored.Description.OutdatedBy(proposed)) > 0, i)
			require.Empty(t, proposed.OutdatedBy(next.Description), i)
			require.GreaterOrEqual(t, next.Description.Steps[1].Inputs[0].Values.Version, 2, i)
			continue
		}
		require.ErrorContains(t, err, c.want)
		require.ErrorContains(t, err, `step "sum"`)
		require.ErrorContains(t, err, "Config.Removed")
	}
}

// The model remembers every version of each step that has run, whereas the definition keeps only a summary.
func TestRandomDeploysAreAcceptedExactlyIfTheyReadAllEarlierOnes(t *testing.T) {
	misreads := func(proposed Step, earlier []Step) bool {
		for _, old := range earlier {
			if old.Key != proposed.Key || old.InOrder && !proposed.InOrder || old.State.Version > proposed.State.Version {
				return true
			}
			sameVersion := old.State.Version == proposed.State.Version
			var retyped, added, dropped bool
			for _, field := range []string{"$.A", "$.B", "$.C"} {
				before, after := old.State.Fields[field], proposed.State.Fields[field]
				known := slices.ContainsFunc(earlier, func(s Step) bool { return s.State.Version == old.State.Version && s.State.Fields[field] != "" })
				retyped = retyped || before != "" && after != "" && before != after
				added, dropped = added || !known && after != "", dropped || before != "" && after == ""
			}
			if sameVersion && (retyped || dropped) || !proposed.State.Upgrades && (retyped || added && dropped) {
				return true
			}
		}
		return false
	}
	accepted, refused := 0, 0
	for seed := range uint64(50) {
		r := rand.New(rand.NewPCG(seed, 0))
		var stored Definition
		history, retired, running := map[string][]Step{}, map[string]bool{}, Description{Job: "j"}
		for range 30 {
			proposed, name := running.Clone(), fmt.Sprint("s", r.IntN(4))
			var removed []string
			i := slices.IndexFunc(proposed.Steps, func(s Step) bool { return s.Name == name })
			safe := !retired[name]
			switch field, action := "$."+string(rune('A'+r.IntN(3))), r.IntN(12); {
			case i < 0:
				proposed.Steps = append(proposed.Steps, Step{Name: name, Kind: KindFold, State: &Encoding{Codec: "json", Version: 1, Reads: 1, Fields: map[string]string{"$": "object"}}})
			case action == 0:
				if proposed.Steps, safe = slices.Delete(proposed.Steps, i, i+1), r.IntN(2) == 0; safe {
					removed = []string{name}
				}
			case action == 1:
				proposed.Steps[i].Key += "x"
			case action == 2:
				proposed.Steps[i].InOrder = !proposed.Steps[i].InOrder
			case action == 3:
				proposed.Steps[i].State.Version += 2*r.IntN(2) - 1
				proposed.Steps[i].State.Reads = proposed.Steps[i].State.Version
			case action == 4:
				proposed.Steps[i].State.Upgrades = !proposed.Steps[i].State.Upgrades
			case action < 7:
				delete(proposed.Steps[i].State.Fields, field)
			default:
				proposed.Steps[i].State.Fields[field] = []string{"integer", "string"}[r.IntN(2)]
			}
			if s, ok := proposed.Step(name); ok {
				safe = safe && !misreads(s, history[name])
			}
			next, err := stored.Evolve(proposed, removed)
			require.Equal(t, safe, err == nil, "seed %d: %v", seed, err)
			if !safe {
				refused++
				continue
			}
			again, err := next.Evolve(proposed, nil)
			require.NoError(t, err, "seed %d: a restart", seed)
			require.Equal(t, next.Encode(), again.Encode(), "seed %d: a restart must write nothing", seed)
			s, kept := proposed.Step(name)
			history[name], retired[name] = append(history[name], s), !kept
			stored, running, accepted = next, proposed, accepted+1
		}
	}
	require.Greater(t, min(accepted, refused), 150)
}

// A reader that knows only format 4 would keep a ToTopics in the definition, and drop the dead letters that are replayed for it.
func TestADefinitionWithComputedOutputsHasAFormatThatOlderReleasesRefuse(t *testing.T) {
	router := Step{Name: "source-orders", ComputedOutputs: map[string][]string{"regions": {"eu", "us"}}}
	encoded := Definition{Format: Format2, Revision: 1, Description: Description{Job: "job", Steps: []Step{router}}}.Encode()
	require.Contains(t, string(encoded), `"Format":5`)

	parsed, err := Parse("job", []*kgo.Record{{Value: encoded}})
	require.NoError(t, err)
	require.Equal(t, Format2, parsed.Format)
}

func TestObstaclesToAChangeOfInputs(t *testing.T) {
	link := func(topic string) Input { return Input{Topic: topic, From: "sender"} }
	first, added, further := link("first"), link("added"), link("further")
	old := Step{Inputs: []Input{first, added}}
	stored := Definition{AddedInputs: map[string]*Encoding{"added": nil}}

	for want, proposed := range map[string]Step{
		"must keep its sources and their order": {Inputs: []Input{added, first}, Partitioner: "default"},
		"only a step that reads links":          {Inputs: []Input{first, added, {Topic: "source"}}},
		"only events can be added":              {Inputs: []Input{first, added, {Topic: "rows", From: "sender", IsTable: true}}},
		"must keep the inputs that it began":    {Inputs: []Input{added}},
		"cannot both add and remove":            {Inputs: []Input{first, further}},
		"only the last arguments of its Merge":  {Inputs: []Input{first, further, added}, Kind: KindLookup},
	} {
		require.Contains(t, stored.whyInputsCannotChange(old, proposed), want)
	}

	grown := Step{Inputs: []Input{first, added, further}, InOrder: true}
	require.Empty(t, stored.whyInputsCannotChange(old, grown))
	stored.Description.Bounded = true
	require.Contains(t, stored.whyInputsCannotChange(old, grown), "a bounded run has begun")
}

// copyJob describes a job that copies a table, and so stores no rows.
func copyJob(in Input) Description {
	in.Topic = "in"
	in.IsTable = true
	copying := Step{Name: "table-in", Kind: KindSource, EmitsRows: true, Inputs: []Input{in}, Outputs: []string{"out"}, TableOutputs: []string{"out"}}
	return Description{Job: "j", Steps: []Step{copying}}
}

func TestATopicKeepsDebeziumsCodecOrItsOtherOne(t *testing.T) {
	plain := copyJob(Input{})
	debezium := copyJob(Input{IsDebezium: true})

	_, err := Definition{Description: plain}.Evolve(debezium, nil)
	require.ErrorContains(t, err, "now reads topic in with debezium.Table")
	require.ErrorContains(t, err, `under a new name, which repeats its outputs, with new topics instead of ["out"]`)

	_, err = Definition{Description: debezium}.Evolve(plain, nil)
	require.ErrorContains(t, err, "no longer reads topic in with debezium.Table")
}

func TestAnUnrecordedKeyCodecIsNoChange(t *testing.T) {
	require.Empty(t, copyJob(Input{}).ChangedKeyCodecs(copyJob(Input{KeyCodec: "json"})))
}

func TestOnlyMembersWithTheNumberCanReadAWidenedField(t *testing.T) {
	for _, kind := range []string{"integer", "float"} {
		stored := sampleDefinition(t)
		stored.Description.Steps[1].State.Fields["$.A"] = kind
		proposed := stored.Description.Clone()
		proposed.Steps[1].State.Fields["$.A"] = "string"
		proposed.Steps[1].State.Numbers = []string{"$.A"}

		next, err := stored.Evolve(proposed.Clone(), nil)
		require.NoError(t, err)
		require.NotEmpty(t, stored.Description.OutdatedBy(proposed))
		require.NotEmpty(t, stored.Description.OutdatedBy(next.Description))
		require.Empty(t, proposed.OutdatedBy(next.Description))

		again, err := next.Evolve(proposed, nil)
		require.NoError(t, err)
		require.Equal(t, next.Encode(), again.Encode())

		_, err = next.Evolve(stored.Description, nil)
		require.ErrorContains(t, err, "changed from number to "+kind)
	}
}
