// Transform is a stateless, exactly-once consume-transform-produce loop. It parses lines of text
// into orders, copies large orders to a second topic, and sends malformed lines to a dead-letter
// topic. One of two members is disconnected halfway through.
//
// The service is in transform.go.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/examples/internal/demo"
)

var example = demo.Example{Name: "transform", Scenario: runScenario, About: `Parses lines into orders, disconnects one of two members, and checks that
each output is written once and in order.
Takes a few seconds in-process and up to 20 s on a real cluster.
Deletes its topics afterwards.`}

func main() { example.Main() }

const (
	lines     = 4_000
	customers = 30
)

// line returns input line i and its customer, and reports whether it is a large order or malformed.
func line(i int) (text, customer string, large, malformed bool) {
	customer, amount := fmt.Sprint("customer-", i%customers), i*7%1000
	if i%101 == 50 {
		return fmt.Sprintf("%d,%s,a lot", i, customer), customer, false, true
	}
	return fmt.Sprintf("%d,%s,%d", i, customer, amount), customer, amount >= 900, false
}

func runScenario(ctx context.Context, env *demo.Env) (string, error) {
	topics, err := env.CreateTopics(ctx, "lines", "orders", "large-orders", "refused-lines")
	if err != nil {
		return "", err
	}
	svc := splitter{input: topics[0], orders: topics[1], large: topics[2], deadLetters: topics[3]}
	group := env.GroupName("splitter")
	a := env.Start(ctx, "A", group, svc.input, svc.run)
	b := env.Start(ctx, "B", group, svc.input, svc.run)
	if err := b.WaitForPartition(ctx); err != nil {
		return "", err
	}
	env.Logf("producing %d lines", lines)
	var batch []*kgo.Record
	for i := range lines {
		text, customer, _, _ := line(i)
		if batch = append(batch, &kgo.Record{Topic: svc.input, Key: []byte(customer), Value: []byte(text)}); len(batch) == 100 {
			if err := env.Produce(ctx, batch...); err != nil {
				return "", err
			}
			batch = nil
		}
		if i == lines/2 {
			b.Disconnect()
		}
	}
	if err := env.WaitUntilProcessed(ctx, group, svc.input, a); err != nil {
		return "", err
	}
	env.Logf("all events are processed")
	if err := a.Stop(); err != nil {
		return "", err
	}
	b.StopDisconnected()

	var got [3]map[string][]int
	for i, topic := range []string{svc.orders, svc.large, svc.deadLetters} {
		if got[i], err = readLineNumbers(ctx, env, topic); err != nil {
			return "", err
		}
	}
	if err := audit(got); err != nil {
		return "", err
	}
	return fmt.Sprintf("lines=%d orders=%d large=%d refused=%d lost=0 duplicated=0 in_order=true", lines, count(got[0]), count(got[1]), count(got[2])), nil
}

// readLineNumbers returns the input line numbers of a topic's records, per customer and in offset
// order.
func readLineNumbers(ctx context.Context, env *demo.Env, topic string) (map[string][]int, error) {
	records, err := env.ReadCommitted(ctx, topic)
	byCustomer := make(map[string][]int)
	for _, r := range records {
		var o order
		if json.Unmarshal(r.Value, &o) != nil { // a dead-letter record holds the original line
			number, _, _ := strings.Cut(string(r.Value), ",")
			if _, err := fmt.Sscan(number, &o.ID); err != nil {
				return nil, err
			}
		}
		byCustomer[string(r.Key)] = append(byCustomer[string(r.Key)], o.ID)
	}
	return byCustomer, err
}

func count(byCustomer map[string][]int) (n int) {
	for _, numbers := range byCustomer {
		n += len(numbers)
	}
	return n
}

// audit compares the line numbers of the orders, large orders and rejected lines, in that order,
// with the expected ones.
func audit(got [3]map[string][]int) error {
	want := [3]map[string][]int{{}, {}, {}}
	for i := range lines {
		_, customer, large, malformed := line(i)
		switch {
		case malformed:
			want[2][customer] = append(want[2][customer], i)
		case large:
			want[1][customer] = append(want[1][customer], i)
			fallthrough
		default:
			want[0][customer] = append(want[0][customer], i)
		}
	}
	for i, label := range []string{"orders", "large orders", "rejected lines"} {
		for c := range customers {
			customer := fmt.Sprint("customer-", c)
			if fmt.Sprint(got[i][customer]) != fmt.Sprint(want[i][customer]) {
				return fmt.Errorf("the %s of %s come from lines %v, want %v", label, customer, got[i][customer], want[i][customer])
			}
		}
	}
	return nil
}
