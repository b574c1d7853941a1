package status

import (
	"context"
	"errors"
	"fmt"
	"html"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/outage"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/stream"
)

func request(h http.Handler, method string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequest(method, "/any/path?x=1", nil))
	return w
}

var notText = regexp.MustCompile(`(?s)<style>.*</style>|<[^>]*>`)

// textOf returns the text of the page, with single spaces between the words.
func textOf(h http.Handler) string {
	return html.UnescapeString(strings.Join(strings.Fields(notText.ReplaceAllString(request(h, http.MethodGet).Body.String(), " ")), " "))
}

func fixed(s snapshot) http.Handler { return handler(func(context.Context) snapshot { return s }) }

var quiet = persistence.Logger(slog.New(slog.DiscardHandler))

func TestTheTimeUntilAWindowIsDueIncludesTheWait(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.SetInputs("visits")
		c.CreateTopic("per-page")
		job := stream.NewJob("site", stream.Config{})
		pages := stream.ByRecordKey(stream.From(job, "visits", stream.Source[string]{Wait: 30 * time.Second}))
		stream.Count("count", pages, window.Tumbling(time.Minute, 0)).To("per-page", nil, nil)
		member, err := job.NewMember(quiet, persistence.Kafka(c.Kafka()...))
		require.NoError(t, err)
		page := Job(member)

		ctx, stop := context.WithCancel(context.Background())
		done := make(chan error)
		go func() { done <- member.Run(ctx) }()
		defer func() {
			stop()
			<-done
			time.Sleep(lookupTimeout) // the page's lookups must end before the bubble does
		}()

		c.Produce(&kgo.Record{Topic: "visits", Key: []byte("a"), Value: []byte(`"a"`), Timestamp: time.Now().Truncate(time.Minute)})
		c.Eventually("an open window", func() bool { return strings.Contains(textOf(page), "is due in") })
		require.Contains(t, textOf(page), "is due in 90 s of event time")
	})
}

func TestPageOfARunningJobAlsoWhileTheBrokersAreDown(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.SetInputs("visits")
		c.CreateTopic("per-page")
		job := stream.NewJob("site", stream.Config{})
		pages := stream.By(stream.From(job, "visits", stream.Source[string]{}), func(page string) string { return page })
		stream.Count("count", pages, window.Tumbling(time.Minute, 0)).To("per-page", nil, nil)
		network := faketest.NewBreaker(t, c.Kafka())
		member, err := job.NewMember(quiet, persistence.Kafka(append(c.Kafka(), kgo.Dialer(network.Dial), kgo.ProducerBatchCompression(kgo.NoCompression()))...))
		require.NoError(t, err)
		page := Job(member)
		require.Contains(t, textOf(page), "site Not ready")

		ctx, stop := context.WithCancel(context.Background())
		done := make(chan error)
		go func() { done <- member.Run(ctx) }()
		defer func() {
			network.Repair()
			stop()
			<-done
			require.Contains(t, textOf(page), "site Stopped")
			time.Sleep(lookupTimeout) // the page's lookups must end before the bubble does
		}()
		at := time.Now().Truncate(time.Second)
		c.Produce(&kgo.Record{Topic: "visits", Key: []byte("SECRET"), Value: []byte(`"SECRET"`), Timestamp: at})
		row := regexp.MustCompile(`count 0 serving 0 \d{4}-`)
		c.Eventually("the second step to have a watermark and no lag", func() bool { return row.MatchString(textOf(page)) })
		text := textOf(page)
		for _, want := range []string{"site Ready This member serves 2 of its 2 partitions in 2 steps", "Topic visits", "Topic per-page", "count · lag 0",
			"source-visits 0 serving 0 " + formatTime(at)} {
			require.Contains(t, text, want)
		}
		require.NotContains(t, text, "SECRET")

		synctest.Wait()
		network.Break(5*time.Second, &net.OpError{Op: "dial", Err: errors.New("proxy user:SECRET@gateway does not respond")})
		longest := time.Duration(0)
		for range 12 {
			time.Sleep(5 * time.Second)
			began := time.Now()
			text = textOf(page)
			longest = max(longest, time.Since(began))
			require.NotContains(t, text, "SECRET")
		}
		require.Equal(t, maxWait, longest)
		require.Contains(t, text, "site Not ready")
		require.Contains(t, text, "cannot reach the brokers")
		require.NotContains(t, text, "serving 0")
	})
}

func TestPageOfAModuleShowsStandbysAndHidesWhatAFoldQuotes(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		modules, fail := make(chan *persistence.Module, 2), make(chan struct{})
		run := func(ctx context.Context, opts ...persistence.Option) error {
			module, err := persistence.New(append(opts, quiet, persistence.Standbys(1), persistence.ProgressTimeout(6*time.Second), persistence.HandlerTimeout(time.Second, persistence.Report))...)
			if err != nil {
				return err
			}
			defer module.Close(context.Background())
			modules <- module
			f, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, _ *flow.Key[int], e *kgo.Record) error {
				<-fail
				return fmt.Errorf("cannot parse %s", e.Value)
			}})
			if err != nil {
				return err
			}
			return f.Run(ctx, module)
		}
		first, second := c.Start(run), c.Start(run)
		release := sync.OnceFunc(func() { close(fail) })
		defer release()
		one, other := <-modules, <-modules
		pages := []http.Handler{Module(one), Module(other)}
		both := func() string { return textOf(pages[0]) + textOf(pages[1]) }
		rows := regexp.MustCompile(`\d serving 0 – 1 elsewhere \d standby 0 – here, warm`)
		c.Eventually("each member to serve one partition and follow the other", func() bool { return len(rows.FindAllString(both(), -1)) == 2 })
		require.Contains(t, both(), "Topic "+c.Input())

		c.Produce(&kgo.Record{Key: []byte("SECRET"), Value: []byte("SECRET")})
		c.Eventually("a stall", func() bool { return strings.Contains(both(), "waiting for the application's code") })
		require.Contains(t, one.Health().Missing+other.Health().Missing, "SECRET")
		require.Contains(t, both(), "the handler has been stuck for")
		require.Regexp(t, `interrupted 1 `, both())
		require.NotContains(t, both(), "SECRET")

		release()
		require.ErrorContains(t, errors.Join(first.Wait(), second.Wait()), "SECRET")
		require.Contains(t, both(), "Failed: processing failed at offset 0 of partition")
		require.NotContains(t, both(), "SECRET")
		time.Sleep(lookupTimeout) // the page's lookups must end before the bubble does
	})
}

func TestViewersShareLookups(t *testing.T) {
	for name, took := range map[string]time.Duration{"fast": 10 * time.Millisecond, "slow": time.Second, "down": time.Hour} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var started, withLag atomic.Int64
				lookups := make([]*lookup, 25)
				for i := range lookups {
					lookups[i] = &lookup{fetch: func(ctx context.Context) brokerData {
						started.Add(1)
						select {
						case <-time.After(took):
							return brokerData{lag: make([]persistence.Lag, 1)}
						case <-ctx.Done():
							return brokerData{}
						}
					}}
				}
				var viewers sync.WaitGroup
				const period = 10 * time.Second
				end := time.Now().Add(period)
				for range 20 {
					viewers.Go(func() {
						for ; time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
							began := time.Now()
							withLag.Add(int64(len(awaitAll(context.Background(), lookups...)[24].lag)))
							if waited := time.Since(began); waited > min(took, maxWait) {
								t.Errorf("a viewer waited for %v", waited)
							}
						}
					})
				}
				viewers.Wait()
				time.Sleep(time.Hour)
				require.InDelta(t, period.Seconds()/(reuseFor+min(took, lookupTimeout)).Seconds(), float64(started.Load())/25, 1)
				require.Equal(t, name != "down", withLag.Load() > 0)
				require.Empty(t, lookups[0].result().lag, "an old result is not shown")
			})
		})
	}
}

func TestOnlyGetAndHeadAreAllowed(t *testing.T) {
	page := fixed(shop(t))
	get, head := request(page, http.MethodGet), request(page, http.MethodHead)
	require.Equal(t, []int{200, 200, 0}, []int{get.Code, head.Code, head.Body.Len()})
	require.Equal(t, get.Header(), head.Header())
	require.Regexp(t, `^default-src 'none'; style-src 'sha256-[^']+'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'$`,
		get.Header().Get("Content-Security-Policy"))
	for _, reference := range regexp.MustCompile(`(?:href|src)="([^"]*)"`).FindAllStringSubmatch(get.Body.String(), -1) {
		require.Regexp(t, `^(#step-\d+|data:,)$`, reference[1])
	}
	for _, method := range []string{http.MethodPost, http.MethodPut, http.MethodDelete, http.MethodOptions} {
		w := request(handler(nil), method)
		require.Equal(t, http.StatusMethodNotAllowed, w.Code)
		require.Equal(t, "GET, HEAD", w.Header().Get("Allow"))
	}
}

const markup = `"><b id=injected>'&</title></svg><script>document.title=1</script>`

// withMarkup has markup in every name, and a secret in every text that can hold one.
func withMarkup() snapshot {
	secret := errors.New("SECRET" + markup)
	h := persistence.Health{Err: secret, Missing: "SECRET", Partitioner: secret, SplitKeys: "SECRET",
		Store: &persistence.StoreHealth{Copies: []persistence.CopyHealth{{Standby: true, Err: secret}}}}
	for stage := range persistence.StageInterrupted + 1 {
		h.Partitions = append(h.Partitions, persistence.PartitionHealth{Topic: markup, Stage: stage, Err: secret, Why: "SECRET",
			Recovery:  &persistence.RecoveryInfo{Err: secret},
			Stall:     &persistence.StallInfo{Reasons: []string{"handler"}, WaitingFor: "SECRET"},
			Merge:     &persistence.MergeHealth{Waits: []persistence.MergeWaitInfo{{Topic: markup}}},
			EventTime: &persistence.EventTimeHealth{HeldBack: true, Remedy: markup}})
	}
	return snapshot{
		job:        definition.Description{Job: markup, Steps: []definition.Step{{Name: markup, Group: markup, Inputs: []definition.Input{{Topic: markup}}, Outputs: []string{markup}}}},
		health:     stream.Health{Err: secret, Purge: secret, Steps: []stream.StepHealth{{Health: h}}},
		brokerData: make([]brokerData, 1),
		rates:      make([]float64, 1),
	}
}

func TestNamesAreEscapedAndErrorTextsLeftOut(t *testing.T) {
	page := fixed(withMarkup())
	body := request(page, http.MethodGet).Body.String()
	require.Contains(t, textOf(page), "Topic "+markup)
	for _, unwanted := range []string{"SECRET", "<script", "<b id"} {
		require.NotContains(t, body, unwanted)
	}
}

func TestThePageShowsAMisread(t *testing.T) {
	s := shop(t)
	s.health.Misreads = []stream.Misread{{Topic: "orders", Field: "main.Order.AmountCents", Problem: "SECRET"}}
	text := textOf(fixed(s))
	require.Contains(t, text, "main.Order.AmountCents seems to be misread from topic orders")
	require.NotContains(t, text, "SECRET")
}

func TestAnOutageIsShownWithItsPresentCause(t *testing.T) {
	first := &producer.PartitionError{Topic: "sales", Partition: 1, Err: kerr.NotEnoughReplicas}
	cause := outage.Report{First: first, Last: kerr.CoordinatorLoadInProgress}.Cause()
	require.Equal(t, "Has waited 60 s for the cluster: Kafka error COORDINATOR_LOAD_IN_PROGRESS; see the log. "+
		"The outage began with: partition 1 of sales cannot be written to; Kafka error NOT_ENOUGH_REPLICAS; see the log.",
		outageReason(&persistence.OutageInfo{Lasted: time.Minute, Err: cause}).Text)
}

type blockedHandler struct{ error }

func (blockedHandler) HandlerBlocked() {}

func TestThePageShowsTheStateOfADatabase(t *testing.T) {
	s, secret := shop(t), &net.OpError{Op: "dial", Err: errors.New("SECRET")}
	for want, h := range map[string]persistence.ExternalHealth{
		"Waiting for the database: a network connection failed":   {Err: secret},
		"On hold because the database has lost data":              {Err: secret, Held: true},
		"Blocked at the DeadLetterLimit":                          {Err: errors.Join(secret, errdefs.ErrDeadLetterLimit)},
		"The application's code has returned a transient error":   {Err: errors.Join(secret, persistence.ErrTransient)},
		"Waiting for the application's code":                      {Err: blockedHandler{secret}},
		"The oldest waiting record is 3 min old.":                 {Oldest: s.at.Add(-3 * time.Minute)},
		"Dead letters, or rows set aside, since the takeover: 2.": {Rejected: 2},
		"Conflicts in the database since the takeover: 3.":        {Conflicts: 3},
	} {
		p := &s.health.Steps[0].Health.Partitions[0]
		p.External, p.Err = &h, h.Err
		text := textOf(fixed(s))
		require.Contains(t, text, want)
		require.NotContains(t, text, "SECRET")
		require.Equal(t, !h.Oldest.IsZero(), strings.Contains(text, "oldest waiting"))
	}
}

func TestThePageShowsARunOfDeadLetters(t *testing.T) {
	s := shop(t)
	s.health.Steps[0].Health.Partitions[0].Failing = &persistence.FailingInfo{What: "timers", Failures: 20}
	require.Contains(t, textOf(fixed(s)), "Nearly all timers become dead letters: 20 so far.")
}

func TestThePageShowsMissingRows(t *testing.T) {
	s := shop(t)
	s.health.Steps[0].Health.Partitions[0].MissingRows = 7
	require.Contains(t, textOf(fixed(s)), "Rows that are missing, because their records cannot be decoded: 7.")
}

func TestABackfillIsShownAsNormalWork(t *testing.T) {
	s := shop(t)
	before := newPage(s)
	require.Equal(t, healthy, before.Steps[0].Level)
	require.NotContains(t, strings.ToLower(textOf(fixed(s))), "backfill")

	backfill := &stream.BackfillHealth{Topics: []string{"a", "b"}, Partitions: 2, Keys: 3000, TotalKeys: 10000}
	s.health.Steps[0].Backfill = backfill
	text := textOf(fixed(s))
	require.Contains(t, text, "Backfill after a deploy: sending its stored rows to a, b. 3,000 of about 10,000 keys are done in 2 unfinished partitions.")
	require.Contains(t, text, " · backfill, lag ")

	during := newPage(s)
	require.Equal(t, healthy, during.Steps[0].Level)
	require.Len(t, during.Attention, len(before.Attention))

	backfill.Recomputes = true
	require.Contains(t, textOf(fixed(s)), "computing its results again and sending its stored rows to a, b. 3,000")

	*backfill = stream.BackfillHealth{Recomputes: true, Partitions: 1, TotalKeys: 10}
	require.Contains(t, textOf(fixed(s)), "computing its results again. 0 of about 10 keys are done in 1 unfinished partition. "+
		"It begins once the backfills of earlier steps have ended.")
}

func TestErrorsAreShownByKind(t *testing.T) {
	secret := errors.New("SECRET")
	for want, err := range map[string]error{
		"see the log for the cause":                               secret,
		"processing failed at offset 7 of partition 2 of in":      &flow.FoldError{Topic: "in", Partition: 2, Offset: 7, Key: []byte("SECRET"), Err: secret},
		"a timer or tick failed in partition 2":                   &flow.FoldError{Partition: 2, Offset: -1, Timer: "SECRET", Err: secret},
		"the handler has been stuck for 3 min":                    &persistence.HandlerStuckError{Stuck: 3 * time.Minute, Doing: "SECRET"},
		"the recovery made no progress for 5 s":                   &persistence.RecoveryStalledError{Stalled: 5 * time.Second, Cause: secret, Diagnosis: persistence.Diagnosis{Finding: "SECRET"}},
		"record too large":                                        &persistence.RefusedError{Records: []persistence.RefusedRecord{{Key: []byte("SECRET"), Err: persistence.ErrRecordTooLarge}}},
		"cannot be read; Kafka error TOPIC_AUTHORIZATION_FAILED;": errors.Join(persistence.ErrInputUnreadable, kerr.TopicAuthorizationFailed, secret),
		"Kafka error SASL_AUTHENTICATION_FAILED":                  &kerr.Error{Code: kerr.SaslAuthenticationFailed.Code, Message: "SECRET", Description: "SECRET"},
		"a network connection failed":                             &net.OpError{Op: "dial", Err: secret},
	} {
		kind := safeDescription(fmt.Errorf("SECRET: %w", err))
		require.Contains(t, kind, want)
		require.NotContains(t, kind, "SECRET")
	}
}

func TestStepsInTroubleComeFirst(t *testing.T) {
	s := large(t)
	require.Regexp(t, `UTC query-3-count Partition 0\. No progress for 7 min: waiting for earlier work .* and a commit\. query-3-top Partition 2\. [^.]* set Source\.IdleTimeout`, textOf(fixed(s)))
	for i := range s.health.Steps {
		s.health.Steps[i].Health.Joined = false
	}
	require.Regexp(t, `UTC query-3-count Partition 0\. .* 20 more steps are marked below`, textOf(fixed(s)))
}

func TestLagIsUnknownUnlessAllInputsHaveAnswered(t *testing.T) {
	s := shop(t)
	require.Contains(t, textOf(fixed(s)), "paid 0 serving 24 ")
	for i, step := range s.job.Steps {
		if step.Name == "paid" {
			s.brokerData[i].lag, s.brokerData[i].at = s.brokerData[i].lag[1:], s.at.Add(-20*time.Second)
		}
	}
	text := textOf(fixed(s))
	require.Contains(t, text, "paid 0 serving unknown ")
	require.Contains(t, text, "join · lag unknown")
	require.Contains(t, text, "the lag is up to 20 s old")
}

// serving returns the snapshot of a member that serves two partitions of each step.
func serving(t *testing.T, job *stream.Job) snapshot {
	description, err := job.Describe()
	require.NoError(t, err)
	s := snapshot{at: time.Date(2026, 3, 2, 9, 30, 12, 0, time.UTC), job: sealed.Open(description)}
	for i, step := range description.Steps {
		h, f := persistence.Health{Joined: true}, brokerData{at: s.at}
		for _, id := range []int32{0, 2} {
			h.Partitions = append(h.Partitions, persistence.PartitionHealth{Partition: id, Stage: persistence.StageServing,
				EventTime: &persistence.EventTimeHealth{Watermark: s.at.Add(-time.Duration(2+i) * time.Second)}})
			for _, in := range step.Inputs {
				end := int64(12 - 4*id)
				f.lag = append(f.lag, persistence.Lag{Topic: in.Topic, Partition: id, Stable: end, End: end})
			}
		}
		s.health.Steps, s.brokerData = append(s.health.Steps, stream.StepHealth{Step: step.Name, Health: h}), append(s.brokerData, f)
		s.rates = append(s.rates, 0)
	}
	return s
}

func TestTheDiagramMarksATopicThatIsFedBack(t *testing.T) {
	job := stream.NewJob("echo", stream.Config{Feedback: []string{"calls"}})
	calls := stream.From(job, "calls", stream.Source[string]{})
	calls.To("calls", nil, nil)
	calls.To("copies", nil, nil)

	page := request(fixed(serving(t, job)), http.MethodGet).Body.String()
	require.Contains(t, page, ">calls</text>")
	require.Contains(t, page, ">back to calls</text>")
	require.Contains(t, page, "<title>Topic calls, which the job reads again</title>")
	require.Contains(t, page, ">copies</text>")
}

func identity(s string) string { return s }

// shop is the job in the manual's screenshot. Its last step has standbys, and is recovering a partition.
func shop(t *testing.T) snapshot {
	job := stream.NewJob("shop", stream.Config{})
	orders := stream.By(stream.From(job, "orders", stream.Source[string]{}), identity)
	payments := stream.By(stream.From(job, "payments", stream.Source[string]{}), identity)
	stream.Count("per-product", orders, window.Tumbling(time.Minute, 0)).To("bestsellers", nil, nil)
	paid := stream.LeftJoin("paid", orders, payments, stream.Within{After: time.Hour})
	paid.To("shipments", nil, nil)
	stream.Count("per-region", stream.By(paid, anyKey), window.Tumbling(time.Hour, 0)).To("sales", nil, nil)
	s := serving(t, job)
	s.rates = []float64{1240, 1185, 1240, 2425, 610}
	last := len(s.job.Steps) - 1
	h := &s.health.Steps[last].Health
	h.Partitions[0].EventTime.NextTimer = s.at.Truncate(time.Hour).Add(time.Hour)
	h.Partitions[1] = persistence.PartitionHealth{Partition: 2, Stage: persistence.StageRecovery, Recovery: &persistence.RecoveryInfo{Position: 81_200, Target: 240_518}}
	h.Store = &persistence.StoreHealth{Copies: []persistence.CopyHealth{{Partition: 1, Standby: true, Warm: true}}}
	s.brokerData[last].standbys = map[int32]int{0: 1, 1: 1}
	s.brokerData[last].lag[1].Stable, s.brokerData[last].lag[1].End = 5310, 5310
	return s
}

func anyKey[T any](T) string { return "" }

// large is a job of 25 steps, with branches of different lengths and some long names.
func large(t *testing.T) snapshot {
	job := stream.NewJob("auctions", stream.Config{})
	var sources []stream.Keyed[string, string]
	for _, topic := range []string{"bids", "auctions", "com.example.marketplace.people.registered.v2"} {
		sources = append(sources, stream.By(stream.From(job, topic, stream.Source[string]{}), identity))
	}
	for i := range 11 {
		name := fmt.Sprint("query-", i)
		first := stream.By(stream.Count(name+"-count", sources[i%4/3], window.Tumbling(time.Minute, 0)), anyKey)
		if i%4 == 2 {
			stream.LeftJoin(name+"-with-the-people-who-have-registered", first, sources[2], stream.Within{After: time.Hour}).To(name, nil, nil)
		} else {
			stream.Count(name+"-top", first, window.Tumbling(time.Minute, 0)).To(name, nil, nil)
		}
	}
	s := serving(t, job)
	require.Len(t, s.job.Steps, 25)
	stalled := &s.health.Steps[9].Health.Partitions[0]
	stalled.Stage, stalled.Err = persistence.StageInterrupted, errors.New("stalled")
	stalled.Stall = &persistence.StallInfo{Stalled: 7 * time.Minute, Reasons: []string{"backpressure", "commit"}}
	*s.health.Steps[10].Health.Partitions[1].EventTime = persistence.EventTimeHealth{Watermark: s.at.Add(-7 * time.Minute), Unchanged: 7 * time.Minute, HeldBack: true,
		Remedy: "partition 0 of bids does not advance; check its producers and its lag, and if it is idle, set Source.IdleTimeout"}
	return s
}

// twelveSteps returns jobs of twelve steps by their shapes. Each is busy, and has standbys, which widen the table.
func twelveSteps(t *testing.T) map[string]snapshot {
	names := []string{"deduplicate-orders", "validate-address", "enrich-with-customer", "fraud-score-per-card", "reserve-inventory", "authorize-payment",
		"assign-warehouse", "shipments-per-carrier", "delivery-estimates", "revenue-per-region-hourly", "notify-customer"}
	// For each step after the source, these are the earlier steps that it reads. The source is step 0.
	shapes := map[string][][]int{
		"chain":   {{0}, {1}, {2}, {3}, {4}, {5}, {6}, {7}, {8}, {9}, {10}},
		"fan":     {{0}, {0}, {0}, {0}, {0}, {0}, {0}, {0}, {0}, {0}, {0}},
		"tree":    {{0}, {1}, {2}, {2}, {2}, {3}, {4}, {5}, {6}, {6}, {7}},
		"diamond": {{0}, {1}, {1}, {2, 3}, {4}, {4}, {5, 6}, {7, 1}, {8}, {8, 3}, {9, 10}},
	}

	jobs := make(map[string]snapshot)
	for shape, inputs := range shapes {
		job := stream.NewJob("fulfillment", stream.Config{})
		steps := make([]stream.Keyed[string, string], 12)
		steps[0] = stream.By(stream.From(job, "shop.orders.placed.v2", stream.Source[string]{}), identity)
		for i, from := range inputs {
			var results stream.Stream[string]
			if len(from) == 1 {
				results = stream.Fold(names[i], steps[from[0]], forward, nil)
			} else {
				results = stream.Map(stream.LeftJoin(names[i], steps[from[0]], steps[from[1]], stream.Within{After: time.Hour}), anyKey)
			}
			if isRead := slices.Contains(slices.Concat(inputs...), i+1); isRead {
				steps[i+1] = stream.By(results, identity)
			} else {
				results.To("shop."+names[i]+".v1", nil, nil)
			}
		}

		s := serving(t, job)
		require.Len(t, s.job.Steps, 12, shape)
		s.rates = slices.Repeat([]float64{12_400}, 12)
		s.health.Steps[1].Health.Store = &persistence.StoreHealth{Copies: []persistence.CopyHealth{{Partition: 1, Standby: true, Warm: true}}}
		jobs[shape] = s
	}
	return jobs
}

func TestPageOfAMemberThatHasEnded(t *testing.T) {
	for want, value := range map[string]string{"site Finished The bounded run has finished.": `"home"`, "The job has failed": "not JSON", "site Stopped This member has stopped.": ""} {
		persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
			c.SetInputs("visits")
			c.CreateTopic("per-page")
			job := stream.NewJob("site", stream.Config{Bounded: true})
			stream.Count("count", stream.By(stream.From(job, "visits", stream.Source[string]{}), identity), window.Tumbling(time.Minute, 0)).To("per-page", nil, nil)
			member, err := job.NewMember(quiet, persistence.Kafka(c.Kafka()...))
			require.NoError(t, err)
			if value != "" {
				c.Produce(&kgo.Record{Topic: "visits", Key: []byte("k"), Value: []byte(value)})
				_ = member.Run(context.Background()) // the page shows the result
			}
			_ = member.Close()
			text := textOf(Job(member))
			time.Sleep(lookupTimeout) // the page's lookups must end before the bubble does
			require.Contains(t, text, want)
			require.Regexp(t, `count · (finished|stopped)`, text)
			require.NotRegexp(t, `cannot reach the brokers|Other members have all|Starting`, text)
		})
	}
}

func TestASourceStepWithNewPartitionsNeedsNoOperator(t *testing.T) {
	s := shop(t)
	for i, step := range s.job.Steps {
		s.health.Steps[i].Health.Partitions[0] = persistence.PartitionHealth{Stage: persistence.StageRefused, Err: persistence.ErrPartitionMismatch}
		require.Equal(t, step.Kind == "source", strings.Contains(newPage(s).Steps[i].Headline, "takes them on by itself"), step.Name)
	}
}

func TestQueuedEventsAreANormalWait(t *testing.T) {
	got := partitionReasons(persistence.PartitionHealth{Stage: persistence.StageServing, Queued: 1200}, time.Now())
	require.Equal(t, reasons{{healthy, "Events that wait in memory for their time: 1,200."}}, got)
}

func TestAWaitForATableSaysHowFarItIs(t *testing.T) {
	w := &persistence.TableWaitInfo{Table: "sales", Step: "reader", Topic: "customers", Remaining: 1200, Waited: time.Minute}
	p := persistence.PartitionHealth{Stage: persistence.StageServing, TableWait: w}
	got := partitionReasons(p, time.Now())
	require.Equal(t, waiting, got.worst())
	require.Contains(t, got[0].Text, "for table sales: step reader has 1,200 offsets of customers left.")

	w.Stuck = true
	w.Err = errors.New("a secret")
	got = partitionReasons(p, time.Now())
	require.Equal(t, failing, got.worst())
	require.NotContains(t, got[0].Text, "secret")
}

func TestThePageNamesACallThatHangs(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		c.SetInputs("visits")
		c.CreateTopic("counts")
		released := make(chan struct{})
		job := stream.NewJob("site", stream.Config{})
		visits := stream.By(stream.From(job, "visits", stream.Source[string]{Wait: 5 * time.Second}), identity)
		stream.Fold("count", visits, func(_ *stream.Key[string, int, int], e stream.Event[string]) error {
			if e.Value == "SECRET" {
				<-released
			}
			return nil
		}, nil).To("counts", nil, nil)
		member, err := job.NewMember(quiet, persistence.Kafka(c.Kafka()...))
		require.NoError(t, err)
		page := Job(member)

		ctx, stop := context.WithCancel(context.Background())
		done := make(chan error)
		go func() { done <- member.Run(ctx) }()
		release := sync.OnceFunc(func() { close(released) })
		defer func() {
			release()
			stop()
			<-done
			time.Sleep(lookupTimeout) // the page's lookups must end before the bubble does
		}()

		c.Produce(&kgo.Record{Topic: "visits", Value: []byte(`"SECRET"`), Timestamp: time.Now()})
		for range 20 {
			time.Sleep(2 * time.Second)
			c.Produce(&kgo.Record{Topic: "visits", Value: []byte(`"other"`), Timestamp: time.Now()})
		}

		text := textOf(page)
		require.Regexp(t, `count Partition 0\. The call for the event at offset \d+ has been running for \d\d s`, text)
		require.Contains(t, text, "site Ready, with warnings")
		require.NotContains(t, text, "due in")
		require.NotContains(t, text, "SECRET")
		require.Contains(t, member.Health().Steps[1].Health.Partitions[0].SlowCall.Doing, "SECRET")

		release()
		c.Eventually("the call to leave the page", func() bool { return !strings.Contains(textOf(page), "has been running") })
	})
}

func TestASlowCallIsNamedWithoutTheApplicationsText(t *testing.T) {
	for doing, want := range map[string]string{
		`folding event 1200, key "SECRET"`: "The call for the event at offset 1200",
		`transforming event 7`:             "The call for the event at offset 7",
		`timer "SECRET" of key "SECRET"`:   "The call for a timer",
		`a tick`:                           "The call for a tick",
		`<b>SECRET</b> folding event 1`:    "A call",
	} {
		p := persistence.PartitionHealth{Stage: persistence.StageServing, SlowCall: &persistence.SlowCallInfo{Doing: doing, Running: time.Minute}}
		got := partitionReasons(p, time.Now())
		require.Equal(t, reasons{{waiting, want + " has been running for 60 s: see Health for details, or take a goroutine dump."}}, got)
	}
}
