// Windows rekeys page views by page and counts them per minute of event time. The member that holds
// the open windows is disconnected halfway through, and its successor closes them. A final audit checks
// every count, and that the one view that arrived too late was reported.
//
// The service is in service.go.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/examples/internal/demo"
)

var example = demo.Example{Name: "windows", Scenario: runScenario, About: `Rekeys page views, counts them per page and minute through a crash, and audits
the counts.
Takes a few seconds in-process and up to 20 s on a real cluster.
Deletes its topics afterwards.`}

func main() { example.Main() }

const (
	users   = 40
	pages   = 5
	minutes = 10
	seconds = minutes * 60 // there is one view per page and second
)

func runScenario(ctx context.Context, env *demo.Env) (string, error) {
	topics, err := env.CreateTopics(ctx, "views", "views-by-page", "counts", "late-views")
	if err != nil {
		return "", err
	}
	c := counter{views: topics[0], byPage: topics[1], snapshots: env.TopicName("open-windows"), counts: topics[2], late: topics[3]}
	group := env.GroupName("windows")
	start := time.Now().UTC().Add(-time.Hour).Truncate(time.Minute)
	record := func(user, page int, after time.Duration) *kgo.Record {
		text, _ := json.Marshal(view{pageName(page), start.Add(after)})
		return &kgo.Record{Topic: c.views, Key: fmt.Append(nil, "user-", user), Value: text}
	}
	var views []*kgo.Record
	rng := rand.New(rand.NewPCG(1, 1))
	for block := 0; block < seconds; block += 8 { // the views of each 8 s are out of order
		for _, i := range rng.Perm(8 * pages) {
			views = append(views, record(rng.IntN(users), i%pages, time.Duration(block+i/pages)*time.Second))
		}
	}
	total, half := len(views), len(views)/2
	views = append(views, record(0, 0, 0)) // ten minutes late
	for user := range users {
		// The last minute closes when every partition of the input has a later view.
		views = append(views, record(user, 0, minutes*time.Minute+grace))
	}

	env.Logf("producing a backlog of %d views", half)
	if err := env.Produce(ctx, views[:half]...); err != nil {
		return "", err
	}
	a := env.Start(ctx, "A", group, c.views, c.run)
	if err := waitForCounts(ctx, env, c, pages*(minutes/2-1)); err != nil {
		return "", err
	}
	env.Logf("%d minutes are closed; producing the other views", minutes/2-1)
	if err := env.Produce(ctx, views[half:]...); err != nil {
		return "", err
	}
	a.Disconnect()
	b := env.Start(ctx, "B", group, c.views, c.run)
	if err := waitForCounts(ctx, env, c, pages*minutes); err != nil {
		return "", err
	}
	if err := env.WaitUntilProcessed(ctx, group, c.byPage, b); err != nil {
		return "", err
	}
	env.Logf("all %d minutes are closed", minutes)
	if err := b.Stop(); err != nil {
		return "", err
	}
	a.StopDisconnected()

	counts, err := readCounts(ctx, env, c)
	if err != nil {
		return "", err
	}
	late, err := env.ReadCommitted(ctx, c.late)
	if err != nil {
		return "", err
	}
	if err := audit(start, counts, len(late)); err != nil {
		return "", err
	}
	return fmt.Sprintf("pages=%d windows=%d views=%d late=%d lost=0 duplicated=0", pages, len(counts), total, len(late)), nil
}

func pageName(i int) string { return fmt.Sprint("/page/", i) }

// waitForCounts waits until at least n windows have closed.
func waitForCounts(ctx context.Context, env *demo.Env, c counter, n int) error {
	ticker := time.NewTicker(100 * time.Millisecond)
	defer ticker.Stop()
	for {
		counts, err := readCounts(ctx, env, c)
		if err == nil && len(counts) >= n {
			return nil
		}
		select {
		case <-ticker.C:
		case <-ctx.Done():
			if err == nil {
				err = context.Cause(ctx)
			}
			return fmt.Errorf("waiting until %d windows close: %w", n, err)
		}
	}
}

func readCounts(ctx context.Context, env *demo.Env, c counter) (counts []pageCount, err error) {
	records, err := env.ReadCommitted(ctx, c.counts)
	for _, r := range records {
		var count pageCount
		if err := json.Unmarshal(r.Value, &count); err != nil {
			return nil, err
		}
		counts = append(counts, count)
	}
	return counts, err
}

// audit checks that each page has one result of 60 views for each minute, and that one view was late.
func audit(start time.Time, counts []pageCount, late int) error {
	missing := make(map[pageCount]bool)
	for i := range pages * minutes {
		missing[pageCount{pageName(i % pages), start.Add(time.Duration(i/pages) * time.Minute), 60}] = true
	}
	for _, count := range counts {
		if !missing[count] {
			return fmt.Errorf("wrong or repeated result: %d views of %s at %s", count.Views, count.Page, count.Minute.Format("15:04"))
		}
		delete(missing, count)
	}
	if len(missing) > 0 {
		return fmt.Errorf("%d windows have no result", len(missing))
	}
	if late != 1 {
		return fmt.Errorf("%d views were reported as late, want 1", late)
	}
	return nil
}
