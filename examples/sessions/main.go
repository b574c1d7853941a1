// Sessions groups page views into session windows with a flow. A timer closes each user's session
// after an idle timeout, and bots' sessions expire without a summary. The member that set the timers
// stops before they are due, and they fire on the next owner.
//
// The service is in session.go.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/examples/internal/demo"
)

var example = demo.Example{Name: "sessions", Scenario: runScenario, About: `Groups page views into sessions with timers that survive a takeover, and
checks that each view is counted once. Takes a few seconds.`}

func main() { example.Main() }

const (
	users           = 40
	viewsPerSession = 5 // each user has two sessions
)

func runScenario(ctx context.Context, env *demo.Env) (string, error) {
	topics, err := env.CreateTopics(ctx, "views", "summaries")
	if err != nil {
		return "", err
	}
	svc := sessions{input: topics[0], snapshots: env.TopicName("sessions"), summaries: topics[1], idleTimeout: 1500 * time.Millisecond}
	group := env.GroupName("sessions")
	produceViews := func() error {
		var batch []*kgo.Record
		for range viewsPerSession {
			for u := range users {
				batch = append(batch, &kgo.Record{Topic: svc.input, Key: fmt.Append(nil, "user-", u), Value: []byte("/")})
			}
		}
		for b := range 3 {
			batch = append(batch, &kgo.Record{Topic: svc.input, Key: fmt.Append(nil, "bot-", b), Value: []byte(bot)})
		}
		return env.Produce(ctx, batch...)
	}

	a := env.Start(ctx, "A", group, svc.input, svc.run)
	env.Logf("producing page views for %d users and 3 bots", users)
	if err := produceViews(); err != nil {
		return "", err
	}
	if err := env.WaitUntilProcessed(ctx, group, svc.input, a); err != nil {
		return "", err
	}
	if err := a.Stop(); err != nil { // the timers are still pending
		return "", err
	}
	open, err := env.States(ctx, svc.snapshots)
	if err != nil {
		return "", err
	}
	if len(open) == 0 {
		return "", fmt.Errorf("inconclusive run: all sessions reached the idle timeout of %v before member A stopped; retry on a less busy machine", svc.idleTimeout)
	}
	env.Logf("%d sessions are open; their timers are stored in the snapshots", len(open))
	b := env.Start(ctx, "B", group, svc.input, svc.run)
	if err := waitForSessionsToClose(ctx, env, svc); err != nil {
		return "", err
	}
	env.Logf("the timers set by A fired on B and closed all sessions; producing more page views")
	if err := produceViews(); err != nil {
		return "", err
	}
	if err := env.WaitUntilProcessed(ctx, group, svc.input, b); err != nil {
		return "", err
	}
	if err := waitForSessionsToClose(ctx, env, svc); err != nil {
		return "", err
	}
	env.Logf("all sessions are closed again, and the bots have expired")
	if err := b.Stop(); err != nil {
		return "", err
	}

	summaries, err := readSummaries(ctx, env, svc)
	if err != nil {
		return "", err
	}
	if err := audit(summaries); err != nil {
		return "", err
	}
	return fmt.Sprintf("users=%d summaries=%d views=%d left=0 lost=0 duplicated=0", users, len(summaries), 2*users*viewsPerSession), nil
}

// waitForSessionsToClose waits until every key in the snapshot topic is deleted.
func waitForSessionsToClose(ctx context.Context, env *demo.Env, svc sessions) error {
	ticker := time.NewTicker(20 * time.Millisecond)
	defer ticker.Stop()
	for {
		open, err := env.States(ctx, svc.snapshots)
		if err != nil || len(open) == 0 {
			return err
		}
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return fmt.Errorf("waiting until %d sessions end: %w", len(open), context.Cause(ctx))
		}
	}
}

func readSummaries(ctx context.Context, env *demo.Env, svc sessions) (summaries []summary, err error) {
	records, err := env.ReadCommitted(ctx, svc.summaries)
	for _, r := range records {
		var item summary
		if err := json.Unmarshal(r.Value, &item); err != nil {
			return nil, err
		}
		summaries = append(summaries, item)
	}
	return summaries, err
}

// audit checks that every page view is counted once and that no session has two summaries. It does
// not check the number of sessions, because a pause of the machine can split one.
func audit(summaries []summary) error {
	viewsByUser := make(map[string]int)
	seen := make(map[summary]bool)
	for _, item := range summaries {
		viewsByUser[item.User] += item.Views
		session := summary{User: item.User, Since: item.Since}
		if seen[session] {
			return fmt.Errorf("the session of %s since %d has two summaries", item.User, item.Since)
		}
		seen[session] = true
	}
	for u := range users {
		user := fmt.Sprint("user-", u)
		if viewsByUser[user] != 2*viewsPerSession {
			return fmt.Errorf("the summaries of %s have %d views, want %d", user, viewsByUser[user], 2*viewsPerSession)
		}
	}
	if len(viewsByUser) != users {
		return fmt.Errorf("%d users have summaries, want %d", len(viewsByUser), users)
	}
	return nil
}
