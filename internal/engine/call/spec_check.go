package call

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/slots"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// This file checks a Spec: by itself in Prepare, then against the cluster's topics, and at each takeover against the partition's
// inputs and stored entries.

// Prepare validates the spec and applies its defaults.
func (s *Spec) Prepare() error {
	errs := []error{codecs.Check(s.Codec), codecs.CheckLossless(s.Codec)}
	invalid := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }

	if s.Fold == nil && len(s.Folds)+len(s.Rekey) == 0 {
		invalid("Fold: required")
	}
	if s.Key == nil {
		s.Key = func(e *kgo.Record) []byte { return e.Key }
	}

	errs = append(errs, s.Persist.check(), s.checkTick(), s.Poison.Check("Poison"), s.TimerPoison.Check("TimerPoison"))
	s.checkCollections(invalid)
	s.checkEventTime(invalid)
	s.checkInOrder(invalid)
	s.checkRekey(invalid)
	s.checkLinks(invalid)
	s.checkTables(invalid)
	CheckBounds(invalid, &s.Workers, &s.MaxInFlight, 10_000)
	if s.Bounded {
		s.IdleTimeout = 0 // an input that is fully processed ends instead
	}

	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("%s: %w", s.Wording.FlowOrJob("flow: invalid Spec", "invalid settings"), err)
	}

	if s.NewKey == nil { // this comes last, because it needs a valid codec
		s.NewKey = defaultNewKey(s.Codec, s.HidesKey)
	}
	return nil
}

func (s *Spec) checkTick() error {
	switch {
	case s.Tick == nil && s.TickEvery != 0:
		return errors.New("TickEvery: requires Tick")
	case s.Tick != nil && s.TickEvery < time.Millisecond:
		return fmt.Errorf("TickEvery %v: must be at least 1ms when Tick is set", s.TickEvery)
	}
	return nil
}

func (s *Spec) checkCollections(invalid func(string, ...any)) {
	names := make(map[string]bool)
	for i, c := range s.Collections {
		if c.Map == nil {
			invalid("Collections[%d]: is nil; use NewMap", i)
			continue
		}
		if err := c.Check(); err != nil {
			invalid("Collections[%d]: %w", i, err)
			continue
		}

		name := c.Map.Name()
		if names[name] {
			invalid("Collections[%d]: the name %q is used twice; give each collection its own name", i, name)
		}
		names[name] = true
	}
}

// checkEventTime validates the fields about event time, and applies their defaults.
func (s *Spec) checkEventTime(invalid func(string, ...any)) {
	switch {
	case s.Time.Clock() != timing.WallClock && s.Time.Clock() != timing.WatermarkClock:
		invalid("Clock %d: must be WallClock or WatermarkClock", s.Time.Clock())
	case s.MaxClockSkew < 0:
		invalid("MaxClockSkew %v: must be positive, or 0 for the default", s.MaxClockSkew)
	case s.MaxClockSkew > 0 && !s.ChecksTimestamps():
		invalid("MaxClockSkew %v: has no effect without Timestamp or WatermarkClock", s.MaxClockSkew)
	case s.MaxClockSkew == 0:
		s.MaxClockSkew = DefaultMaxClockSkew
	}
	if s.SkewFromRecord && s.Timestamp == nil {
		invalid("SkewFromRecord: requires Timestamp, because an event's time is otherwise its record's timestamp and would always pass; " +
			"for a check that every replay agrees on, set message.timestamp.type=LogAppendTime on the input")
	}
	if s.IdleTimeout != 0 && s.IdleTimeout < time.Second {
		invalid("IdleTimeout %v: must be at least 1s, or 0 to wait for quiet inputs", s.IdleTimeout)
	}
	if s.IdleTimeout != 0 && !s.Time.HasWatermark() {
		invalid("IdleTimeout %v: requires WatermarkClock", s.IdleTimeout)
	}
}

func (s *Spec) checkInOrder(invalid func(string, ...any)) {
	if s.Time.Grace() < 0 {
		invalid("Grace %v: must not be negative", s.Time.Grace())
	}
	if s.Time.InOrder() && !s.Time.HasWatermark() {
		invalid("InOrder: requires WatermarkClock")
	}
	if len(s.TieOrder) > 0 && !s.Time.InOrder() {
		invalid("TieOrder %q: has no effect without InOrder; see also persistence.MergeTieOrder", s.TieOrder)
	}
	for i, topic := range s.TieOrder {
		if slices.Contains(s.TieOrder[:i], topic) {
			invalid("TieOrder %q: listed twice; list each input at most once", topic)
		}
	}
}

func (s *Spec) checkRekey(invalid func(string, ...any)) {
	if len(s.Rekey) > 0 && !s.Time.HasWatermark() {
		invalid("Rekey: requires WatermarkClock")
	}
	for i, r := range s.Rekey {
		switch {
		case r.From == "" || r.To == "" || r.Key == nil:
			invalid("Rekey[%d]: From, To and Key are required", i)
		case s.RekeyOf(r.From) != &s.Rekey[i] || s.Folds[r.From] != nil:
			invalid("Rekey[%d]: input %q already has a fold or another Rekey; an input can have only one", i, r.From)
		case s.leadsToCycle(r):
			invalid("Rekey[%d]: events from %q would be forwarded in a cycle; use a new topic for To", i, r.From)
		case slices.Contains([]string{s.Poison.Topic, s.TimerPoison.Topic, s.LateTopic}, r.To):
			invalid("Rekey[%d]: %q also receives dead letters or late events; use a new topic for To", i, r.To)
		}
	}
}

// leadsToCycle reports whether the events of a Rekey would be forwarded for ever.
func (s *Spec) leadsToCycle(r Rekey) bool {
	// A path that is longer than the list has used some Rekey twice.
	next := &r
	for steps := 0; next != nil && steps <= len(s.Rekey); steps++ {
		next = s.RekeyOf(next.To)
	}
	return next != nil
}

func (s *Spec) checkLinks(invalid func(string, ...any)) {
	if len(s.Links) > 0 && !s.Time.HasWatermark() {
		invalid("Links: requires WatermarkClock")
	}
	if s.Time.LinkDelay() < 0 {
		invalid("LinkDelay %v: must not be negative", s.Time.LinkDelay())
	}
	CheckLinkNames(invalid, s.Links, s.Poison.Topic, s.TimerPoison.Topic, s.LateTopic)
}

// CheckLinkNames validates the Links of a flow or transform, whose failed and late events go to otherOutputs.
func CheckLinkNames(invalid func(string, ...any), links []string, otherOutputs ...string) {
	for i, topic := range links {
		switch {
		case topic == "":
			invalid("Links[%d]: is empty; name a topic", i)
		case slices.Index(links, topic) < i:
			invalid("Links[%d]: %q is listed twice", i, topic)
		case slices.Contains(otherOutputs, topic):
			invalid("Links[%d]: %q also receives dead letters or late events; use a new topic for the link", i, topic)
		}
	}
}

// checkTables validates the settings for the rows of tables. With IsAwaited, it replaces Persist by EveryEvent, because a barrier
// waits for the committed offsets.
func (s *Spec) checkTables(invalid func(string, ...any)) {
	if len(s.UntimedInputs) > 0 && !s.Time.HasWatermark() {
		invalid("UntimedInputs %q: requires WatermarkClock", s.UntimedInputs)
	}
	if s.Time.HasOnlyRows() && s.IdleTimeout > 0 {
		invalid("IdleTimeout %v: has no effect on the rows of tables", s.IdleTimeout)
	}

	if s.IsAwaited {
		s.Persist = EveryEvent()
	}
}

// CheckBounds validates Workers and MaxInFlight of a flow or transform, and applies their defaults.
func CheckBounds(invalid func(string, ...any), workers, inFlight *int, defaultInFlight int) {
	if *workers == 0 {
		*workers = slots.DefaultSize(runtime.GOMAXPROCS(0))
	}
	if *workers < 1 {
		invalid("Workers %d: must be at least 1, or 0 for the default", *workers)
	}
	if *inFlight == 0 {
		*inFlight = defaultInFlight
	}
	if *inFlight < 1 {
		invalid("MaxInFlight %d: must be at least 1, or 0 for the default", *inFlight)
	}
}

// OutputTopic is a topic that the flow itself writes to.
type OutputTopic struct{ role, name string }

func DeadLetterTopic(p failure.Policy) OutputTopic { return OutputTopic{"dead-letter topic", p.Topic} }

// LinkTopics returns links as arguments for CheckOutputTopics.
func LinkTopics(links []string) (all []OutputTopic) {
	for _, topic := range links {
		all = append(all, OutputTopic{"link", topic})
	}
	return all
}

// OutputTopics returns the topics that the Spec names as outputs. Unset ones have an empty name.
func (s *Spec) OutputTopics() []OutputTopic {
	all := []OutputTopic{DeadLetterTopic(s.Poison), DeadLetterTopic(s.TimerPoison), {"late-event topic", s.LateTopic}}
	for _, r := range s.Rekey {
		all = append(all, OutputTopic{"rekeyed topic", r.To})
	}
	return append(all, LinkTopics(s.Links)...)
}

// CheckOutputTopics fails if one of the topics is missing, invalid or not authorized.
// Without this check at startup, the mistake would only show at the first failed or late event, possibly
// months later.
func CheckOutputTopics(ctx context.Context, client *kgo.Client, outputs ...OutputTopic) error {
	for _, output := range outputs {
		if output.name == "" {
			continue
		}

		ended, err := awaitTopic(ctx, client, output.name)
		if ended {
			return nil // the check is incomplete, and has found no mistake
		}

		// Any other error is a problem of the cluster, which module.Run will report.
		isMistake := errdefs.IsUnknownTopic(err) ||
			errors.Is(err, kerr.TopicAuthorizationFailed) ||
			errors.Is(err, kerr.InvalidTopicException)
		if isMistake {
			return fmt.Errorf("flow: checking %s %q: %w; create it, and grant this client Describe and Write ACLs on it", output.role, output.name, err)
		}
	}
	return nil
}

// awaitTopic returns the error of a topic's metadata. While the topic is unknown, it asks again until that counts as missing.
// ended reports that ctx has cut that wait short.
func awaitTopic(ctx context.Context, client *kgo.Client, topic string) (ended bool, err error) {
	start := time.Now()
	for {
		topics, err := kadm.NewClient(client).ListTopics(ctx, topic)
		if err == nil {
			err = topics[topic].Err
		}

		mayStillAppear := errdefs.IsUnknownTopic(err) && !errdefs.IsMissingTopic(err, time.Since(start))
		if !mayStillAppear {
			return false, err
		}
		if !wait.Sleep(ctx, time.Second) {
			return true, nil
		}
	}
}

// CheckSnapshotTopic fails if the snapshot topic is also one of the OutputTopics.
func (s *Spec) CheckSnapshotTopic(topic string) error {
	for _, output := range s.OutputTopics() {
		if output.name == topic {
			return fmt.Errorf("flow: %s %q is the service's snapshot topic; use another topic", output.role, topic)
		}
	}
	return nil
}

func (s *Spec) CheckInputs(p partitionapi.Partition) error {
	err := cmp.Or(
		failure.CheckDeadLettersNotConsumed(p, s.Poison, s.TimerPoison),
		s.checkFolds(p),
		CheckLinksNotConsumed(s.LinkTargets(p.Inputs())),
	)
	if err == nil {
		s.warnOfUnusedFold(p)
	}
	return err
}

// checkFolds verifies that every input topic has a fold and that every entry of Folds and Rekey names
// an input topic.
func (s *Spec) checkFolds(p partitionapi.Partition) error {
	var inputs []string
	for _, in := range p.Inputs() {
		inputs = append(inputs, in.Topic)
		if in.Topic == s.LateTopic {
			return fmt.Errorf("flow: Spec.LateTopic %q is consumed by the service itself; use another topic", in.Topic)
		}
		if s.foldOf(in.Topic) == nil && s.RekeyOf(in.Topic) == nil {
			return fmt.Errorf("flow: no fold for input topic %s; add it to Spec.Folds, or set Spec.Fold", in.Topic)
		}
	}
	for _, r := range s.Rekey {
		if !slices.Contains(inputs, r.From) {
			return fmt.Errorf("flow: Spec.Rekey has an entry for %q, which is not among the input topics %q; remove the entry, or add the topic to kgo.ConsumeTopics", r.From, inputs)
		}
	}
	for topic := range s.Folds {
		if !slices.Contains(inputs, topic) {
			return fmt.Errorf("flow: Spec.Folds has an entry for %q, which is not among the input topics %q; remove the entry, or add the topic to kgo.ConsumeTopics", topic, inputs)
		}
	}
	return nil
}

// CheckLinksNotConsumed fails if a link is one of the inputs. Its time would depend on itself, and never advance.
func CheckLinksNotConsumed(targets []link.Target) error {
	for _, t := range targets {
		if !t.Rekeyed && slices.Contains(t.Inputs, t.Topic) {
			return fmt.Errorf("flow: link %q is consumed by the service itself, so its time would wait for itself; "+
				"consume it in another service, or use Spec.Rekey to change only the key", t.Topic)
		}
	}
	return nil
}

// warnOfUnusedFold reports a Fold that gets no events because the topic with its rekeyed events is not consumed.
func (s *Spec) warnOfUnusedFold(p partitionapi.Partition) {
	usesFold := func(in consumer.Input) bool { return s.RekeyOf(in.Topic) == nil && s.Folds[in.Topic] == nil }
	if s.Fold == nil || slices.ContainsFunc(p.Inputs(), usesFold) {
		return
	}
	for _, r := range s.Rekey {
		if !slices.ContainsFunc(p.Inputs(), func(in consumer.Input) bool { return in.Topic == r.To }) {
			p.Logger().Warn("Spec.Fold gets no events, "+
				"because the service does not consume the topic that Spec.Rekey forwards the events to; "+
				"add that topic to kgo.ConsumeTopics, or remove the fold if another service consumes it", "rekeyed_topic", r.To)
		}
	}
}

// CheckEntryTag fails if an entry belongs to one of the collections, and that cannot decode it. The entries
// of other collections are kept until their key is deleted.
func (s *Spec) CheckEntryTag(tag string) error {
	parsed, _ := format.ParseEntryTag(tag)
	if parsed.Collection == format.WaitingCollection && tag != format.TimerTag { // that tag only borrows the name
		return s.checkWaitingTag(tag)
	}

	for _, c := range s.Collections {
		if c.Map.Name() == parsed.Collection {
			if _, err := c.VersionOf(tag); err != nil {
				return fmt.Errorf("flow: collection %q: %w", c.Map.Name(), err)
			}
		}
	}
	return nil
}

var errWaitingEvents = errors.New("flow: the partition has events that are waiting to be folded in time order, " +
	"but Spec.InOrder is not set; " +
	"set InOrder again until these events have been folded (see docs/flows/changes.md#enabling-time-order)")

// checkWaitingTag is CheckEntryTag for a waiting event.
func (s *Spec) checkWaitingTag(tag string) error {
	switch {
	case tag != format.WaitingTag:
		return fmt.Errorf("flow: waiting events: %w: found %.100q; upgrade the library", codecs.ErrNewerSnapshot, tag)
	case !s.Time.DetectsLateEvents(): // in a job, an earlier owner may have had timing.StoresDelayed
		return errWaitingEvents
	}
	return nil
}

// ClassifyRecoveryError converts a recovery error into the error that the partition handler returns. If the
// snapshots need a different codec or release, only that partition is refused and the others keep
// running.
func ClassifyRecoveryError(err error) error {
	if errors.Is(err, persistence.ErrStateless) {
		return fmt.Errorf("flow: %w: a flow needs persistence.SnapshotTopic; without state, use Transform", err)
	}

	needsNewerCode := errors.Is(err, codecs.ErrNewerSnapshot) || errors.Is(err, format.ErrUnknownKind)
	needsOtherSpec := errors.Is(err, codecs.ErrOtherCodec) || errors.Is(err, errWaitingEvents)
	if needsNewerCode || needsOtherSpec {
		return errdefs.RefusePartition(err)
	}
	return err
}
