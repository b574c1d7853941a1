package main

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/repartition"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

func (r *randomRun) coinFlip() bool { return r.chance.IntN(2) == 0 }

// awaitNoLag waits until the services have committed all of their input.
func (r *randomRun) awaitNoLag(services []*randomService) {
	time.Sleep(time.Second) // saves a round of polling
	for _, s := range services {
		line := fmt.Sprintf("lag -o json --group %[1]s --snapshots %[1]s.state --input %s", s.name, s.input)
		if s.isJob {
			line = "lag -o json --job " + s.name
		}
		r.await("no lag of "+s.name, func() bool { return !nonzeroLag.MatchString(r.call(exitOK, line)) })
	}
}

var nonzeroLag = regexp.MustCompile(`"lag":[^0]`)

// failAndRedrive lets a job and some flows fail on some records. The other job stays healthy.
func (r *randomRun) failAndRedrive(round inputRound) {
	names := []string{faketest.Pick(r.chance, "j", "j", "k"), "totals"}
	if r.seed%3 == 1 { // not always, because this flow's replayed prices would also repair what the job's redrive has lost
		names = append(names, "latest")
	}
	failing := slices.DeleteFunc(slices.Clone(r.services), func(s *randomService) bool { return !slices.Contains(names, s.name) })
	for _, s := range failing {
		s.broken.Store(true)
	}
	r.send(round)
	r.awaitNoLag(failing)

	for _, i := range r.chance.Perm(len(failing)) {
		s := failing[i]
		s.broken.Store(false)
		if r.coinFlip() {
			r.compactTopics()
		}

		if r.coinFlip() {
			r.redriveOrRemedy(s.deadLetters())
		} else {
			s.stop()
			r.redriveOrRemedy(s.deadLetters())
			r.startAll([]*randomService{s})
		}
	}
	r.awaitNoLag(failing)
}

var withheldPrice = regexp.MustCompile(`prices is compacted.*key "([^"]+)"(.*)`)

// redriveOrRemedy does what the command says for each withheld price. If it leaves out any other record that matters, the results differ.
func (r *randomRun) redriveOrRemedy(topic string) {
	status, text := r.operate("redrive --topic " + topic)
	require.Contains(r, []int{exitOK, exitProblem}, status)

	current := checkedOutput{kind: latestPrices}.expected(r)
	for _, match := range withheldPrice.FindAllStringSubmatch(text, -1) {
		key, advice := match[1], match[2]
		switch {
		case strings.Contains(advice, "write the key's current record"):
			r.send(inputRound{prices: []fact{{key, current[key]}}})
		case strings.Contains(advice, "write the record again"):
			require.Equal(r, failingAmount, current[key], "the advice would bring back an old price of %s", key)
			r.send(inputRound{prices: []fact{{key, failingAmount}}})
		default:
			require.Contains(r, advice, "value back", "the only other cause is a newer price, which needs no action")
		}
	}
}

// growAndRepartition follows the runbook for more partitions.
func (r *randomRun) growAndRepartition(round inputRound) {
	r.awaitNoLag(r.services)
	r.stopAll(r.services)

	// In some runs, the services stop with a backlog, and the producers pause until it is drained.
	early := r.chance.IntN(len(round.visits))
	hasBacklog := r.seed%2 == 1
	if hasBacklog {
		r.send(inputRound{visits: round.visits[:early]})
	}

	added := 1 + r.chance.IntN(2)
	for _, topic := range r.visitTopics {
		r.Grow(topic, added)
	}
	r.producer = r.Client(kgo.RecordPartitioner(kgo.ManualPartitioner())) // knows the new partitions

	if !hasBacklog {
		r.send(inputRound{visits: round.visits[:early]})
	}
	for _, s := range slices.Clone(r.services) {
		if hasBacklog && s.name == "totals" {
			r.eraseCommitMetadata(s)
		}
		if hasBacklog {
			r.drainBacklog(s)
		}
		for _, group := range s.groups {
			r.repartitionOrReplace(s, group)
		}
	}
	if r.coinFlip() {
		r.compactTopics()
	}

	r.startAll(r.services)
	r.send(inputRound{visits: round.visits[early:], prices: round.prices})
}

// eraseCommitMetadata sets a flow's first offset to its current value, as Kafka's tools do. The drain must resolve that mismatch.
func (r *randomRun) eraseCommitMetadata(s *randomService) {
	committed, err := r.admin.FetchOffsets(r.Ctx, s.name)
	require.NoError(r, err)

	var offsets kadm.Offsets
	offsets.AddOffset(s.input, 0, committed[s.input][0].At, -1)
	require.NoError(r, r.admin.CommitAllOffsets(r.Ctx, s.name, offsets))
}

func (s *randomService) repartitionLine(group string) string {
	return fmt.Sprintf("repartition --group %[1]s --snapshots %[1]s.state --prefix %[1]s --input %s --settled", group, s.input)
}

// drainBacklog follows the steps of --drain, if the command asks for that.
func (r *randomRun) drainBacklog(s *randomService) {
	var draining []string
	for _, group := range s.groups {
		line := s.repartitionLine(group)
		if strings.Contains(r.inspect(line+" --dry-run"), "run this with --drain") {
			r.mustOperate(line + " --drain")
			draining = append(draining, line)
		}
	}
	if len(draining) == 0 {
		return
	}

	r.startAll([]*randomService{s}, persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Refuse))
	for _, line := range draining {
		r.await("the drain", func() bool { return strings.Contains(r.inspect(line+" --dry-run"), "all checks passed") })
	}
	s.stop()
}

// repartitionOrReplace accepts a refusal only for the loop, whose state keys are not all record keys.
func (r *randomRun) repartitionOrReplace(s *randomService, group string) {
	before := r.PartitionsOf(group + ".state")
	status, text := r.operate(s.repartitionLine(group))
	if status == exitOK {
		return
	}

	require.True(r, strings.HasPrefix(group, "points"), "the state of %s must be movable: %s", group, text)
	require.Equal(r, exitProblem, status)
	require.Equal(r, before, r.PartitionsOf(group+".state"), "a refusal must change nothing")
	require.Contains(r, text, repartition.FallbackAdvice(s.input))

	r.services = slices.DeleteFunc(r.services, func(other *randomService) bool { return other == s })
	r.addPointsLoop(s.name+"-new", r.copyVisits(s.name+"-new-visits"))
}

// futureKey begins the keys of the visits from a wrong clock, whose own results are not compared.
const futureKey = "future"

// jumpAheadAndResetTime sends a visit from next year in the middle of the round, which makes its partition's next visits late.
func (r *randomRun) jumpAheadAndResetTime(round inputRound) {
	early := r.chance.IntN(len(round.visits))
	r.send(inputRound{visits: round.visits[:early]})
	r.sendVisits("visits", []timedFact{{fact{fmt.Sprint(futureKey, r.chance.IntN(4)), 1}, r.minute(nextYear)}})
	r.send(inputRound{visits: round.visits[early:], prices: round.prices})
	r.awaitNoLag(r.jobs())

	for _, s := range r.jobs() {
		for i := range s.outputs {
			s.outputs[i].sawFuture = s.hasGrace
		}

		line := "reset-time --job " + s.name
		require.Contains(r, r.call(exitProblem, line), "stop the job")
		s.stop()
		r.mustOperate(line)
		if r.coinFlip() {
			r.compactTopics()
		}

		r.redriveOrRemedy(s.name + ".late")
		r.startAll([]*randomService{s})
	}
	r.awaitNoLag(r.jobs())
}

// loseMarkersAndResolve makes a transaction of a running service hang. kfake cannot lose markers, so the test holds back the
// request that ends the transaction, and reports in the coordinator's place that the transaction has ended.
func (r *randomRun) loseMarkersAndResolve(round inputRound) {
	held, end := r.holdCommit(faketest.Pick(r.chance, r.services...), round)
	defer held.Release()
	described, err := r.admin.DescribeTransactions(r.Ctx, end.TransactionalID)
	require.NoError(r, err)
	txn := described[end.TransactionalID]

	outcome := faketest.Pick(r.chance, diagnose.Commit, diagnose.Abort)
	isLogged := r.coinFlip()
	if !r.Exists(diagnose.StateTopic) {
		r.CreateTopic(diagnose.StateTopic, 1, nil)
	}
	if isLogged {
		r.logOutcome(txn, outcome)
	}
	restore := r.reportAsEnded(txn)

	prefix, _ := diagnose.PrefixOf(txn.TxnID)
	line := "resolve --prefix " + prefix
	if !isLogged {
		require.Contains(r, r.call(exitProblem, line), "pass it with --transactional-id and --outcome")
		line += fmt.Sprint(" --transactional-id ", txn.TxnID, " --outcome ", outcome)
	}
	require.Contains(r, r.mustOperate(line), "completed")
	restore()

	// kfake keeps pending offsets outside any log, so only its coordinator can complete them. Its markers come too late to matter.
	end.Commit = outcome == diagnose.Commit
	response, err := end.RequestWith(r.Ctx, r.Admin)
	require.NoError(r, err)
	require.NoError(r, kerr.ErrorForCode(response.ErrorCode))
}

// holdCommit sends a round, and holds back the service's next commit of a transaction with records.
func (r *randomRun) holdCommit(s *randomService, round inputRound) (*kit.Fault, kmsg.EndTxnRequest) {
	var end kmsg.EndTxnRequest
	hasRecords := make(map[string]bool)
	held := s.network.NextThat(kit.Anything, kit.Hold, func(request kmsg.Request) bool {
		switch request := request.(type) {
		case *kmsg.ProduceRequest:
			if request.TransactionID != nil {
				hasRecords[*request.TransactionID] = true
			}
		case *kmsg.EndTxnRequest:
			if hasRecords[request.TransactionalID] && end.TransactionalID == "" {
				end = *request
				return true
			}
		}
		return false
	})

	r.send(round)
	held.Await()
	return held, end
}

// logOutcome writes the entries that a coordinator logs for a transaction.
func (r *randomRun) logOutcome(txn kadm.DescribedTransaction, outcome diagnose.Outcome) {
	ongoing := kmsg.TxnMetadataValue{Version: 1, ClientTransactionVersion: 2, ProducerID: txn.ProducerID, ProducerEpoch: txn.ProducerEpoch, State: kmsg.TransactionStateOngoing}
	for _, t := range txn.Topics.Sorted() {
		ongoing.Topics = append(ongoing.Topics, kmsg.TxnMetadataValueTopic{Topic: t.Topic, Partitions: t.Partitions})
	}

	decided := ongoing
	decided.ProducerEpoch++
	decided.State = kmsg.TransactionStatePrepareAbort
	if outcome == diagnose.Commit {
		decided.State = kmsg.TransactionStatePrepareCommit
	}

	key := kmsg.TxnMetadataKey{TransactionalID: txn.TxnID}
	for _, entry := range []kmsg.TxnMetadataValue{ongoing, decided} {
		r.produce(&kgo.Record{Topic: diagnose.StateTopic, Key: key.AppendTo(nil), Value: entry.AppendTo(nil)})
	}
}

// reportAsEnded makes the coordinator describe a transaction as over, until restore is called. By then, each of the transaction's
// partitions must have got a marker. The service's other transactions are described as ongoing, and must get none.
func (r *randomRun) reportAsEnded(txn kadm.DescribedTransaction) (restore func()) {
	var restored atomic.Bool
	var marked kadm.TopicsSet
	everywhere, err := r.admin.ListTopics(r.Ctx)
	require.NoError(r, err)
	producers, err := r.admin.ListTransactions(r.Ctx, nil, nil)
	require.NoError(r, err)

	r.cluster.Control(func(request kmsg.Request) (kmsg.Response, error, bool) {
		if restored.Load() {
			r.cluster.DropControl()
			return nil, nil, false
		}
		r.cluster.KeepControl()

		switch request := request.(type) {
		case *kmsg.WriteTxnMarkersRequest:
			for _, marker := range request.Markers {
				assert.Equal(r, txn.ProducerID, marker.ProducerID)
				for _, t := range marker.Topics {
					marked.Add(t.Topic, t.Partitions...)
				}
			}
		case *kmsg.DescribeTransactionsRequest:
			response := request.ResponseKind().(*kmsg.DescribeTransactionsResponse)
			for _, id := range request.TransactionalIDs {
				state := ongoingIn(everywhere.TopicsSet(), producers[id])
				if id == txn.TxnID {
					state.State, state.ProducerEpoch, state.Topics = "Empty", txn.ProducerEpoch+1, nil
				}
				response.TransactionStates = append(response.TransactionStates, state)
			}
			return response, nil, slices.Contains(request.TransactionalIDs, txn.TxnID)
		}
		return nil, nil, false
	})

	return func() {
		restored.Store(true)
		require.Equal(r, txn.Topics, marked, "the partitions with a marker")
	}
}

func ongoingIn(partitions kadm.TopicsSet, txn kadm.ListedTransaction) kmsg.DescribeTransactionsResponseTransactionState {
	state := kmsg.DescribeTransactionsResponseTransactionState{TransactionalID: txn.TxnID, ProducerID: txn.ProducerID, State: "Ongoing"}
	for _, t := range partitions.Sorted() {
		state.Topics = append(state.Topics, kmsg.DescribeTransactionsResponseTransactionStateTopic{Topic: t.Topic, Partitions: t.Partitions})
	}
	return state
}
