package random

import (
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// incident is a random job that was stopped halfway through its input.
type incident struct {
	*streamtest.Cluster
	stream.Description
	seed   uint64
	random *rand.Rand
	lossy  []string // the outputs that the remedy may change
}

func (in *incident) job(config stream.Config) *randomJob {
	config.Partitions = 2
	return newRandomJob(in.seed, config, 3, 2, 1)
}

func (in *incident) refusal() string {
	err := in.StartJob(in.job(stream.Config{}).Job).Wait()
	require.Error(in, err)
	return err.Error()
}

func (in *incident) startOnce(config stream.Config) {
	in.StartJob(in.job(config).Job).AwaitReady().Stop()
}

func (in *incident) statefulStep() stream.Step {
	steps := slices.DeleteFunc(slices.Clone(in.Steps), func(s stream.Step) bool { return s.Kind == "source" })
	return steps[in.random.IntN(len(steps))]
}

func (in *incident) write(records ...*kgo.Record) {
	require.NoError(in, in.Client(kgo.RecordPartitioner(kgo.ManualPartitioner())).ProduceSync(in.Ctx, records...).FirstErr())
}

func (in *incident) committed(group string) (plain kadm.Offsets) {
	committed, err := in.Kadm.FetchOffsets(in.Ctx, group)
	require.NoError(in, err)
	committed.Each(func(o kadm.OffsetResponse) { plain.AddOffset(o.Topic, o.Partition, o.At, -1) })
	return plain
}

// results returns the sorted records of each output.
func (in *incident) results() map[string][]string {
	all := make(map[string][]string)
	for _, t := range in.Topics() {
		if t.Role == "output" && !slices.Contains(in.lossy, t.Name) {
			for _, r := range in.Read(t.Name, 0) {
				all[t.Name] = append(all[t.Name], fmt.Sprintf("%q %q %d", r.Key, r.Value, r.Timestamp.UnixMilli()))
			}
			slices.Sort(all[t.Name])
		}
	}
	return all
}

// forget deletes what exists of the topics and groups with a prefix.
func (in *incident) forget(prefix string) {
	for _, t := range in.Topics() {
		if strings.HasPrefix(t.Name, prefix) {
			_, _ = in.Kadm.DeleteTopic(in.Ctx, t.Name)
		}
	}
	for _, group := range in.Groups() {
		if strings.HasPrefix(group+".", prefix) {
			_, _ = in.Kadm.DeleteGroup(in.Ctx, group)
		}
	}
}

// startOver has the effect of a new name for the job. The outputs are emptied, because it repeats them.
func (in *incident) startOver() {
	in.forget(in.Job + ".")
	for topic := range in.results() {
		in.DeleteRecordsBefore(in.Ends(topic))
	}
}

// redefine makes the job that has run differ from the random one, which cannot be changed.
func (in *incident) redefine(edit func(definition string) string) {
	records := in.Read(in.Job+".definition", 0)
	last := records[len(records)-1]
	var stored map[string]any
	require.NoError(in, json.Unmarshal([]byte(edit(string(last.Value))), &stored))
	stored["Revision"] = stored["Revision"].(float64) + 1
	value, _ := json.Marshal(stored)
	in.write(&kgo.Record{Topic: last.Topic, Key: fmt.Append(nil, len(records)), Value: value})
}

// rename follows the advice of a refusal, by giving the steps that have run other names.
func (in *incident) rename() {
	advice := in.refusal()
	if strings.Contains(advice, "run the job under a new name") {
		in.startOver()
		return
	}
	_, names, found := strings.Cut(advice, "Config.Removed: [")
	require.True(in, found, advice)
	var removed []string
	for _, s := range in.Steps {
		if strings.Contains(names, `"`+s.Name+`"`) {
			in.redefine(func(d string) string {
				return regexp.MustCompile(`("Name":"|"From":"|\.)`+s.Name+`\b`).ReplaceAllString(d, "${1}old-"+s.Name)
			})
			in.forget(s.Group + ".")
			removed = append(removed, "old-"+s.Name)
			in.lossy = append(in.lossy, s.Outputs...)
		}
	}
	require.Contains(in, in.refusal(), "list the step in Config.Removed")
	in.startOnce(stream.Config{Removed: removed})
}

var remedies = map[string]func(*incident){
	"all offsets expire after a purge": func(in *incident) {
		for _, s := range in.Steps {
			if s.Inputs[0].From != "" {
				in.DeleteRecordsBefore(in.committed(s.Group))
			}
		}
		in.ExpireOffsets(in.Groups()...)
	},
	"some offsets expire": func(in *incident) {
		for _, s := range in.Steps {
			_, err := in.Kadm.DeleteOffsets(in.Ctx, s.Group, kadm.TopicsSet{s.Inputs[in.random.IntN(len(s.Inputs))].Topic: {in.random.Int32N(2): {}}})
			require.NoError(in, err)
		}
	},
	"offsets and positions are lost": func(in *incident) {
		for _, s := range in.Steps {
			processed := in.committed(s.Group)
			if in.ExpireOffsets(s.Group); s.Kind == "source" {
				in.DeleteTopics(s.StateTopic)
				require.Contains(in, in.refusal(), "--reset-offsets --execute --group "+s.Group)
				require.NoError(in, in.Kadm.CommitAllOffsets(in.Ctx, s.Group, processed))
			} else { // the sources have lost their time, which decides on the lateness of their next events
				in.lossy = append(in.lossy, s.Outputs...)
			}
		}
	},
	"the definition is damaged": func(in *incident) {
		in.write(&kgo.Record{Topic: in.Job + ".definition", Key: []byte("k"), Value: []byte("?")})
		require.Contains(in, in.refusal(), "delete the topic")
		in.DeleteTopics(in.Job + ".definition")
		in.ExpireOffsets(in.Groups()...)
		require.Contains(in, in.refusal(), "start the unchanged job once with Config.RestoreDefinition")
		in.startOnce(stream.Config{RestoreDefinition: true})
	},
	"the job starts over": func(in *incident) {
		in.DeleteTopics(in.Job + ".definition")
		advice := in.refusal()
		require.Contains(in, advice, "delete those topics and groups to start over")
		for _, t := range in.Topics() {
			if strings.Contains(advice, `"`+t.Name+`"`) {
				in.DeleteTopics(t.Name)
			}
		}
		in.ExpireOffsets(slices.DeleteFunc(in.Groups(), func(group string) bool { return !strings.Contains(advice, `"`+group+`"`) })...)
		for topic := range in.results() {
			in.DeleteRecordsBefore(in.Ends(topic))
		}
	},
	"a state topic is restored": func(in *incident) {
		s := in.statefulStep()
		var backup []*kgo.Record
		partitions := int32(len(in.Ends(s.StateTopic)[s.StateTopic]))
		for p := range partitions {
			backup = append(backup, in.Read(s.StateTopic, p)...)
		}
		in.DeleteTopics(s.StateTopic)
		in.CreateTopic(s.StateTopic, partitions, map[string]string{"cleanup.policy": "compact"})
		if in.random.IntN(2) == 0 { // the announced times then have to show that the copy is complete
			streamtest.WithoutTimestamps(streamtest.WithoutWrittenHeaders([][]*kgo.Record{backup}))
		}
		in.write(backup...)
		in.ExpireOffsets(s.Group)
		require.Contains(in, in.refusal(), "start once with Config.RestoreDefinition")
		in.startOnce(stream.Config{RestoreDefinition: true})
	},
	"a state topic or link is lost": func(in *incident) {
		if s := in.statefulStep(); s.Inputs[0].From != "" && in.random.IntN(2) == 0 {
			in.DeleteTopics(s.Inputs[0].Topic)
		} else {
			in.DeleteTopics(s.StateTopic)
		}
		in.rename()
	},
	"a step uses an added partition of a link before the job records its count": func(in *incident) {
		s := in.statefulStep()
		if s.Inputs[0].From == "" {
			s = in.Steps[len(in.Steps)-1]
		}
		in.ForgetPartitionCounts(in.Job)
		in.GrowTo(s.Inputs[0].Topic, 3)
		in.ProduceAll(&kgo.Record{Topic: s.Inputs[0].Topic, Partition: 2}) // like an announcement to an added partition
		in.rename()
	},
	"a step changes": func(in *incident) {
		s := in.statefulStep()
		in.redefine(func(d string) string {
			return strings.Replace(d, `"`+s.Name+`","Kind":"`, `"`+s.Name+`","Kind":"other `, 1)
		})
		in.rename()
	},
	"a topic's settings are changed": func(in *incident) {
		topic := in.statefulStep().StateTopic
		set := func(policy string) {
			_, err := in.Kadm.AlterTopicConfigs(in.Ctx, []kadm.AlterConfig{{Name: "cleanup.policy", Value: &policy}}, topic)
			require.NoError(in, err)
		}
		set("delete")
		require.Contains(in, in.refusal(), "set it to compact")
		set("compact")
	},
}

// runIncident returns the results of a random job with a remedy in the middle, which must equal want unless that is nil.
func runIncident(t *testing.T, seed uint64, remedy func(*incident), want map[string][]string) (got map[string][]string) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		in := &incident{Cluster: s, seed: seed, random: rand.New(rand.NewPCG(seed, 1))}
		j := in.job(stream.Config{})
		var err error
		in.Description, err = j.Describe()
		require.NoError(s, err)
		s.CreateTopic("a", 2, nil)
		s.CreateTopic("b", 1, nil)
		for _, t := range in.Topics() {
			if t.Role == "output" {
				s.CreateTopic(t.Name, 1, nil)
			}
		}
		var halves [2][]*kgo.Record
		for _, topic := range []string{"a", "b"} {
			records := slices.DeleteFunc(slices.Clone(j.input), func(r *kgo.Record) bool { return r.Topic != topic })
			halves[0] = append(halves[0], records[:len(records)/2]...)
			halves[1] = append(halves[1], records[len(records)/2:]...)
		}
		process := func(records []*kgo.Record) {
			in.write(records...)
			m := s.StartJob(j.Job).AwaitReady()
			time.Sleep(3 * time.Second) // in virtual time, that is until nothing is left to do
			m.Stop()
		}
		process(halves[0])
		remedy(in)
		process(halves[1])
		if got = in.results(); want != nil {
			want = maps.Clone(want)
			maps.DeleteFunc(want, func(topic string, _ []string) bool { return slices.Contains(in.lossy, topic) })
			require.Equal(s, want, got)
		}
	})
	return got
}

var remedySeeds = flag.Uint64("remedy-seeds", 2, "the number of random jobs on which each remedy is tested")

func TestRemediesWorkForRandomJobs(t *testing.T) {
	tier.Long(t)
	for seed := range *remedySeeds {
		if seed > 0 && testing.Short() {
			break
		}
		want := runIncident(t, seed, func(*incident) {}, nil)
		for name, remedy := range remedies {
			t.Run(fmt.Sprint(name, "/", seed), func(t *testing.T) { runIncident(t, seed, remedy, want) })
		}
	}
}
