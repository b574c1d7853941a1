package persistence

import (
	"context"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl"

	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/state/topics"
	"github.com/kafkafence/persistence/internal/testing/kgosamples"
)

// kgoOptionNames returns the exported functions of kgo that return an option, in source order.
func kgoOptionNames(t *testing.T) []string {
	dir, err := exec.Command("go", "list", "-f", "{{.Dir}}", "github.com/twmb/franz-go/pkg/kgo").Output()
	require.NoError(t, err)
	files, err := filepath.Glob(filepath.Join(strings.TrimSpace(string(dir)), "*.go"))
	require.NoError(t, err)
	var functions []*ast.FuncDecl
	parents := make(map[string][]string) // the interfaces that each interface embeds
	for _, name := range files {
		f, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.SkipObjectResolution)
		require.NoError(t, err)
		if f.Name.Name != "kgo" {
			continue
		}
		for _, d := range f.Decls {
			switch d := d.(type) {
			case *ast.FuncDecl:
				if d.Recv == nil && d.Name.IsExported() && d.Type.Results.NumFields() == 1 {
					functions = append(functions, d)
				}
			case *ast.GenDecl:
				for _, s := range d.Specs {
					if s, ok := s.(*ast.TypeSpec); ok {
						parents[s.Name.Name] = embedded(s)
					}
				}
			}
		}
	}
	var isOption func(name string) bool
	isOption = func(name string) bool {
		if slices.ContainsFunc(parents[name], isOption) {
			return true
		}
		return name == "Opt"
	}
	var names []string
	for _, f := range functions {
		if result, ok := f.Type.Results.List[0].Type.(*ast.Ident); ok && isOption(result.Name) {
			names = append(names, f.Name.Name)
		}
	}
	return names
}

func embedded(s *ast.TypeSpec) (names []string) {
	if i, ok := s.Type.(*ast.InterfaceType); ok {
		for _, m := range i.Methods.List {
			if id, ok := m.Type.(*ast.Ident); ok && len(m.Names) == 0 {
				names = append(names, id.Name)
			}
		}
	}
	return names
}

// After an upgrade of franz-go, add its new options to kafkaopts.Policies.
func TestEveryKgoOptionHasAPolicy(t *testing.T) {
	var covered []string
	for _, o := range kafkaopts.Policies {
		covered = append(covered, o.Name)
		if o.Treatment != kafkaopts.Honoured {
			assert.NotEmpty(t, o.Why, o.Name)
		}
	}
	require.ElementsMatch(t, kgoOptionNames(t), covered, "A: kgo's options, B: kafkaopts.Policies")
}

// valueOf formats a client's value of an option. A function is identified by its address.
func valueOf(cl *kgo.Client, option string) string { return fmt.Sprint(cl.OptValue(option)) }

// firstLoginMessage returns the name and the first message of a client's only SASL mechanism.
func firstLoginMessage(t *testing.T, cl *kgo.Client) string {
	mechanisms := cl.OptValue(kgo.SASL).([]sasl.Mechanism)
	require.Len(t, mechanisms, 1)
	_, message, err := mechanisms[0].Authenticate(t.Context(), "broker.invalid:9092")
	require.NoError(t, err)
	return mechanisms[0].Name() + " " + string(message)
}

// New names each rejected option in its error, and every client receives the honored options.
func TestEveryKgoOptionFollowsItsPolicy(t *testing.T) {
	// The library wraps or replaces these options, and other tests cover them.
	wrapped := map[string]bool{"WithHooks": true, "ConsumeTopics": true, "ConsumeStartOffset": true, "ConsumeResetOffset": true, "WithContext": true,
		"OnPartitionsAssigned": true, "OnPartitionsRevoked": true, "OnPartitionsLost": true, "Dialer": true, "DialTLS": true, "DialTLSConfig": true}
	type values struct{ reader, producer string } // empty means the user's value
	others := map[string]values{
		"MinVersions":    {reader: "<nil>", producer: "<nil>"},
		"MetadataMinAge": {reader: "1s"},
	}
	for _, o := range kafkaopts.Policies {
		opts := kgosamples.Given()[o.Name]
		t.Run(o.Name, func(t *testing.T) {
			require.NotEmpty(t, opts, "kgosamples.Given has no example")
			synctest.Test(t, func(t *testing.T) {
				user := append([]kgo.Opt{kgo.SeedBrokers("broker.invalid:9092"), kgo.ConsumerGroup("orders"), kgo.ConsumeTopics("in")}, opts...)
				m, err := New(SnapshotTopic("state"), TransactionalIDPrefix("orders"), Kafka(user...))
				if o.Treatment == kafkaopts.Rejected {
					name := o.Name
					if strings.HasPrefix(name, "Share") {
						name = "ShareGroup" // kgo accepts the other share options only with this one
					}
					require.ErrorContains(t, err, "Kafka: kgo."+name+": "+o.Why)
					return
				}
				require.NoError(t, err)
				defer func() { require.NoError(t, m.Close(context.Background())) }()
				if o.Treatment == kafkaopts.Overridden || wrapped[o.Name] {
					return
				}
				plain, err := kafkaopts.Inspect(nil)
				require.NoError(t, err)
				asked, err := kafkaopts.Inspect(user)
				require.NoError(t, err)
				want := valueOf(asked, o.Name)
				require.NotEqual(t, valueOf(plain, o.Name), want, "the example is kgo's default")
				reader, err := m.clients.Recovery.NewClient()
				require.NoError(t, err)
				defer reader.Close()
				producer, err := kgo.NewClient(m.cfg.user.ProducerOptions(2)...)
				require.NoError(t, err)
				defer producer.Close()
				other := others[o.Name]
				for _, c := range []struct {
					what string
					cl   *kgo.Client
					want string
				}{{"member", m.group.Client, ""}, {"reader", m.reader, other.reader}, {"another reader", reader, other.reader}, {"producer", producer, other.producer}} {
					if c.want == "" {
						c.want = want
					}
					if o.Name == "WithDecompressor" && c.what == "member" { // the poller wraps it
						_, err := c.cl.OptValue(kgo.WithDecompressor).(kgo.Decompressor).Decompress([]byte("not gzip"), kgo.CodecGzip)
						require.NoError(t, err, "only the example accepts these bytes")
						continue
					}
					if o.Name == "SASL" { // each mechanism is wrapped in a time limit
						require.Equal(t, firstLoginMessage(t, asked), firstLoginMessage(t, c.cl), c.what)
						continue
					}
					if o.Name == "RetryTimeoutFn" && strings.HasSuffix(c.what, "reader") { // the readers wrap it
						user := asked.OptValue(kgo.RetryTimeoutFn).(func(int16) time.Duration)
						got := c.cl.OptValue(kgo.RetryTimeoutFn).(func(int16) time.Duration)
						require.Equal(t, user(kmsg.Metadata.Int16()), got(kmsg.Metadata.Int16()))
						require.Equal(t, time.Second, got(kmsg.ListOffsets.Int16()))
						continue
					}
					require.Equal(t, c.want, valueOf(c.cl, o.Name), c.what)
				}
			})
		})
	}
}

// The partitions' producers implement these options themselves.
func TestTheProducersKeepTheUsersOptions(t *testing.T) {
	hook := new(kgosamples.AnyHook)
	c, err := configOf(t, validOptions(t, Kafka(kgo.RecordPartitioner(kgo.RoundRobinPartitioner()), kgo.WithCompressor(kgosamples.AnyCodec{}), kgo.ProducerBatchMaxBytes(7000),
		kgo.ProduceRequestTimeout(7*time.Second), kgo.UnknownTopicRetries(7), kgo.WithHooks(hook)))...)
	require.NoError(t, err)
	p := newProducers(&c, topics.NewSet(c.topicsConfig(), nil, nil))
	require.Equal(t, producer.SnapshotPartitioner{Topic: "state", Other: kgo.RoundRobinPartitioner()}, p.RecordPartitioner)
	require.Equal(t, kgosamples.AnyCodec{}, p.Compressor)
	require.EqualValues(t, 7000, p.ProducerBatchMaxBytes("out"))
	require.Equal(t, 7*time.Second, p.ProduceRequestTimeout)
	require.EqualValues(t, 7, p.UnknownTopicRetries)
	require.Equal(t, []kgo.Hook{hook}, p.Hooks)
}
