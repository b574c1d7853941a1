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

	"github.com/kafkafence/persistence/examples/internal/stage"
)

var example = stage.Example{Name: "sessions", Tell: tell, About: `Groups page views into sessions with timers that survive a takeover, and
checks that each view is counted once. Takes a few seconds.`}

func main() { example.Main() }

const (
	users = 40
	views = 5 // each user has two sessions
)

func tell(ctx context.Context, s *stage.Stage) (string, error) {
	topics, err := s.Topics(ctx, "views", "summaries")
	if err != nil {
		return "", err
	}
	svc := sessions{input: topics[0], snapshots: s.Topic("sessions"), summaries: topics[1], idle: 1500 * time.Millisecond}
	group := s.Group("sessions")
	browse := func() error {
		var batch []*kgo.Record
		for range views {
			for u := range users {
				batch = append(batch, &kgo.Record{Topic: svc.input, Key: fmt.Append(nil, "user-", u), Value: []byte("/")})
			}
		}
		for b := range 3 {
			batch = append(batch, &kgo.Record{Topic: svc.input, Key: fmt.Append(nil, "bot-", b), Value: []byte(bot)})
		}
		return s.Produce(ctx, batch...)
	}

	a := s.Start(ctx, "A", group, svc.input, svc.run)
	s.Say("producing page views for %d users and 3 bots", users)
	if err := browse(); err != nil {
		return "", err
	}
	if err := s.Settle(ctx, group, svc.input, a); err != nil {
		return "", err
	}
	if err := a.Stop(); err != nil { // the timers are still pending
		return "", err
	}
	open, err := s.States(ctx, svc.snapshots)
	if err != nil {
		return "", err
	}
	if len(open) == 0 {
		return "", fmt.Errorf("inconclusive run: all sessions reached the idle timeout of %v before member A stopped; retry on a less busy machine", svc.idle)
	}
	s.Say("%d sessions are open; their timers are stored in the snapshots", len(open))
	b := s.Start(ctx, "B", group, svc.input, svc.run)
	if err := awaitNobody(ctx, s, svc); err != nil {
		return "", err
	}
	s.Say("the timers set by A fired on B and closed all sessions; producing more page views")
	if err := browse(); err != nil {
		return "", err
	}
	if err := s.Settle(ctx, group, svc.input, b); err != nil {
		return "", err
	}
	if err := awaitNobody(ctx, s, svc); err != nil {
		return "", err
	}
	s.Say("all sessions are closed again, and the bots have expired")
	if err := b.Stop(); err != nil {
		return "", err
	}

	all, err := summaries(ctx, s, svc)
	if err != nil {
		return "", err
	}
	if err := audit(all); err != nil {
		return "", err
	}
	return fmt.Sprintf("users=%d summaries=%d views=%d left=0 lost=0 duplicated=0", users, len(all), 2*users*views), nil
}

// waitForSessionsToClose waits until every key in the snapshot topic is deleted.
func awaitNobody(ctx context.Context, s *stage.Stage, svc sessions) error {
	look := time.NewTicker(20 * time.Millisecond)
	defer look.Stop()
	for {
		left, err := s.States(ctx, svc.snapshots)
		if err != nil || len(left) == 0 {
			return err
		}
		select {
		case <-look.C:
		case <-ctx.Done():
			return fmt.Errorf("waiting until %d sessions end: %w", len(left), context.Cause(ctx))
		}
	}
}

func summaries(ctx context.Context, s *stage.Stage, svc sessions) (all []summary, err error) {
	records, err := s.Read(ctx, svc.summaries)
	for _, r := range records {
		var one summary
		if err := json.Unmarshal(r.Value, &one); err != nil {
			return nil, err
		}
		all = append(all, one)
	}
	return all, err
}

// audit checks that every page view is counted once and that no session has two summaries. It does
// not check the number of sessions, because a pause of the machine can split one.
func audit(all []summary) error {
	of := make(map[string]int)
	seen := make(map[summary]bool)
	for _, one := range all {
		of[one.User] += one.Views
		session := summary{User: one.User, Since: one.Since}
		if seen[session] {
			return fmt.Errorf("the session of %s since %d has two summaries", one.User, one.Since)
		}
		seen[session] = true
	}
	for u := range users {
		user := fmt.Sprint("user-", u)
		if of[user] != 2*views {
			return fmt.Errorf("the summaries of %s have %d views, want %d", user, of[user], 2*views)
		}
	}
	if len(of) != users {
		return fmt.Errorf("%d users have summaries, want %d", len(of), users)
	}
	return nil
}
