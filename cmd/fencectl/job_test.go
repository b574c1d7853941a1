package main

import (
	"encoding/json"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/connection"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream"
)

// shopJob has a step with two inputs, and a step whose name is a prefix of another's.
func shopJob() *stream.Job {
	job := stream.NewJob("shop", stream.Config{Bounded: true, DeadLetters: true, Partitions: 1})
	orders := stream.By(stream.From(job, "orders", stream.Source[int]{}), func(n int) int { return n })
	stream.Count("count", orders, window.Tumbling(time.Minute, 0)).To("results", nil, nil)
	stream.LeftJoin("count-pairs", orders, orders, stream.Within{After: time.Second}).To("results", nil, nil)
	return job
}

func writeFile(t *testing.T, text []byte) string {
	path := filepath.Join(t.TempDir(), "job.json")
	require.NoError(t, os.WriteFile(path, text, 0o600))
	return path
}

func shopFile(t *testing.T) (definition.Description, string) {
	d, err := shopJob().Describe()
	require.NoError(t, err)
	text, err := json.Marshal(d)
	require.NoError(t, err)
	return sealed.Open(d), writeFile(t, text)
}

func TestDoctorAndLagAcceptAJob(t *testing.T) {
	t.Parallel()
	b := newFixture(t)
	d, file := shopFile(t)
	link, admin := d.Steps[1].Inputs[0].Topic, kadm.NewClient(b.client(kgo.MetadataMinAge(10*time.Millisecond)))

	_, note := b.call(exitIncomplete, "doctor", "--job", "shop")
	require.Contains(t, note, "--job-file")
	text, _ := b.call(exitProblem, "doctor", "--job-file", file)
	require.Equal(t, 1, strings.Count(text, "FAIL"), text)
	require.Contains(t, text, "FAIL  topic results: cannot describe this output topic")
	require.NoError(t, b.cluster.CreateTopic("results", 1, nil))
	text, _ = b.call(exitOK, "doctor", "--job-file", file, "-o", "json")
	require.Contains(t, text, `"topic `+link+`","status":"ok","found":"the job will create it"`)
	require.Contains(t, text, `"creating topics","status":"ok"`)
	require.NotContains(t, text, "cannot check")
	topics, err := admin.ListTopics(b.ctx)
	require.NoError(t, err)
	require.Equal(t, []string{"orders", "results", "state"}, topics.Names(), "doctor creates nothing")

	order := func() {
		require.NoError(t, b.client().ProduceSync(b.ctx, &kgo.Record{Topic: "orders", Value: []byte("1")}).FirstErr())
	}
	order()
	require.NoError(t, shopJob().Run(b.ctx, persistence.Kafka(kgo.SeedBrokers(b.cluster.ListenAddrs()...), kgo.FetchMaxWait(50*time.Millisecond)), persistence.Logger(slog.New(slog.DiscardHandler))))
	text, _ = b.call(exitOK, "doctor", "--job", "shop")
	require.NotContains(t, text, "cannot check")
	require.Regexp(t, `^(warn .*\n){0,6}ok    checks passed: \d+ of \d+.*\n$`, text)
	text, _ = b.call(exitOK, "doctor", "--job", "shop", "-o", "json")
	require.NotContains(t, text, "will create")
	require.Contains(t, text, `"step":"count","check":"prefix","status":"ok"`)
	checks := make(map[[2]any]int)
	for _, f := range b.objects(text) {
		checks[[2]any{f["step"], f["check"]}]++
	}
	for _, once := range [][2]any{{nil, "transaction.version"}, {nil, "topic orders"}, {nil, "topic results"}, {nil, "dead letters' cleanup.policy"}, {nil, "retention.ms of " + link},
		{"source-orders", "snapshots"}, {"count", "cleanup.policy"}, {"count-pairs", "partitions"}} {
		require.Equal(t, 1, checks[once], "%v in\n%s", once, text)
	}
	require.Equal(t, 1, strings.Count(text, `"check":"transaction.version"`))

	order()
	order()
	text, _ = b.call(exitOK, "lag", "--job", "shop", "-o", "json")
	rows := b.objects(text)
	require.Len(t, rows, 6, "two partitions of the source, three links and the total")
	require.Subset(t, rows[0], map[string]any{"step": "source-orders", "topic": "orders", "partition": 0.0, "committed": 1.0, "lag": 2.0})
	require.Subset(t, rows[2], map[string]any{"step": "count", "topic": link})
	require.Subset(t, rows[4], map[string]any{"step": "count-pairs", "topic": d.Steps[2].Inputs[1].Topic})
	sum := 0.0
	for _, row := range rows[:5] {
		sum += row["lag"].(float64)
	}
	require.Subset(t, rows[5], map[string]any{"total": true, "partitions": 4.0, "lag": sum})

	_, err = admin.AlterTopicConfigs(b.ctx, []kadm.AlterConfig{{Name: "retention.ms", Value: new("60000")}}, link)
	require.NoError(t, err)
	_, err = admin.CreatePartitions(b.ctx, 1, "orders", "shop.count-pairs.state")
	require.NoError(t, err)
	_, err = admin.DeleteTopic(b.ctx, "shop.count.state")
	require.NoError(t, err)
	text, _ = b.call(exitProblem, "doctor", "--job", "shop")
	require.Regexp(t, `FAIL  retention.ms of `+link+`: 60000\. .*--add-config retention.ms=-1\n`, text)
	require.Contains(t, text, "warn  step source-orders, partitions: orders has 3, shop.source-orders.state has 2")
	require.Regexp(t, `warn  step count-pairs, unused partitions: shop.count-pairs.state has 2 partitions, of which the step uses the first 1`, text)
	require.Contains(t, text, "warn  step count, state topic: shop.count.state does not exist, but group shop.count has committed offsets")
	text, note = b.call(exitIncomplete, "lag", "--job", "shop")
	require.Regexp(t, `^STEP +INPUT +PARTITION +COMMITTED +LAG .*\nsource-orders +orders +0 +1 +2 (.*\n)+count-pairs `, text)
	require.Contains(t, note, "step count: describing topic shop.count.state")
}

func TestDoctorChecksTheACLsOfAJob(t *testing.T) {
	d, file := shopFile(t)
	without := func(denied ...string) (acls []kfake.ACL) {
		for _, acl := range d.ACLs() {
			resource, err := kmsg.ParseACLResourceType(acl.Resource)
			require.NoError(t, err)
			pattern := kmsg.ACLResourcePatternTypeLiteral
			if acl.Prefixed {
				pattern = kmsg.ACLResourcePatternTypePrefixed
			}
			for _, name := range acl.Operations {
				op, err := kmsg.ParseACLOperation(name)
				require.NoError(t, err)
				if !slices.Contains(denied, name) && !slices.Contains(denied, acl.Resource) {
					acls = append(acls, kfake.ACL{Resource: resource, Name: acl.Name, Pattern: pattern, Operation: op, Allow: true})
				}
			}
		}
		return acls
	}
	link := d.Steps[1].Inputs[0].Topic
	b := newFixture(t, kfake.SeedTopics(1, "results"), kfake.EnableSASL(), kfake.EnableACLs(), kfake.User("PLAIN", "listed", "secret", without()...),
		kfake.User("PLAIN", "limited", "secret", without("Create", "Delete", "group")...), kfake.User("PLAIN", "blind", "secret", without("topic")...))
	require.NoError(t, b.cluster.CreateTopic(link, 1, map[string]string{"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}))
	t.Setenv(connection.PasswordEnv, "secret")
	doctor := func(status int, user string, more ...string) string {
		text, _ := b.call(status, append([]string{"doctor", "--job-file", file, "--sasl", "plain", "--sasl-user", user}, more...)...)
		return text
	}
	require.Contains(t, doctor(exitOK, "listed", "-o", "json"), `"creating topics","status":"ok"`)
	text := doctor(exitProblem, "limited")
	require.Regexp(t, `FAIL  creating topics: not allowed for .*shop.count.state`, text)
	require.Regexp(t, `FAIL  ACLs of topic `+link+`: .*missing: DELETE\.`, text)
	require.Contains(t, text, "FAIL  step count, ACLs of group shop.count")
	require.NotContains(t, doctor(exitProblem, "blind", "-o", "json"), "will create", "a denied lookup does not show that a topic is missing")
}

func TestJobOptionsAreCheckedBeforeConnecting(t *testing.T) {
	_, file := shopFile(t)
	for want, args := range map[string][]string{
		"--group cannot be combined with --job:":            {"lag", "--job", "shop", "--group", "g"},
		"--partition cannot be combined with --job:":        {"lag", "--job", "shop", "--partition", "1"},
		"--job-file cannot be combined with --job:":         {"doctor", "--job", "shop", "--job-file", file},
		"--partitioner cannot be combined with --job-file:": {"doctor", "--job-file", file, "--partitioner", "crc32"},
		"not defined: -job":                                 {"keys", "--job", "shop"},
		"no such file":                                      {"doctor", "--job-file", file + ".absent"},
		"must hold the result of Job.Describe as JSON":      {"doctor", "--job-file", writeFile(t, []byte("shop"))},
		"lacks Job, LateTopic or Steps":                     {"doctor", "--job-file", writeFile(t, []byte("null"))},
		`step 1 ("a") lacks`:                                {"doctor", "--job-file", writeFile(t, []byte(`{"Job":"j","LateTopic":"l","Steps":[{"Name":"a","Group":"g","StateTopic":"s"}]}`))},
	} {
		c, _ := findCommand(args[0])
		_, err := parse(c, args[1:])
		require.ErrorContains(t, err, want)
	}
	var out strings.Builder
	complete([]string{"doctor"}, &out)
	require.Contains(t, out.String(), "--job\n--job-file\n")
	help([]string{"lag"}, &out, &out)
	require.Contains(t, out.String(), "\n       fencectl lag --job NAME [OPTIONS]\n")
}
