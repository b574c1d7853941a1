package answers

import (
	"context"
	"encoding/json"
	"iter"
	"reflect"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/engine"
	"github.com/kafkafence/persistence/internal/engine/served"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// This file erases the types of states and entries, so that the rest of the package is compiled once.

// answer is a flow.Answer whose State has the Handler's state type.
type answer = served.Row

// flowQueries has the methods of a Handler's flow, and its Encode function.
type flowQueries interface {
	get(ctx context.Context, key string) (answer, error)
	find(ctx context.Context, key string) (a answer, searched []int32, err error)
	// statesAfter may end after the last key with the prefix. It does not skip the keys before the first.
	statesAfter(ctx context.Context, prefix, key string, n int) (states iter.Seq2[answer, error], partitions []int32)
	encoder
}

type encoder interface {
	encode(state any) (body []byte, contentType string, err error)
}

// decoder converts the stored bytes of a loop's state to the Handler's state type.
type decoder interface {
	decode(data []byte) (state any, err error)
}

type typedQueries[S any] struct{ h *Handler[S] }

// eraseAnswer replaces the engine's pointer by the state itself.
func eraseAnswer[S any](a engine.Answer) answer {
	return answer{Key: a.Key, State: codecs.Value[S](a.State), Exists: a.Exists, Partition: a.Partition, Offset: a.Offset}
}

func (q typedQueries[S]) get(ctx context.Context, key string) (answer, error) {
	a, err := sealed.Open(q.h.Flow).Get(ctx, key)
	return eraseAnswer[S](a), err
}

func (q typedQueries[S]) find(ctx context.Context, key string) (answer, []int32, error) {
	a, searched, err := sealed.Open(q.h.Flow).Find(ctx, key)
	return eraseAnswer[S](a), searched, err
}

func (q typedQueries[S]) statesAfter(ctx context.Context, _, key string, n int) (iter.Seq2[answer, error], []int32) {
	states, partitions := sealed.Open(q.h.Flow).After(ctx, key, n)
	return func(yield func(answer, error) bool) {
		states(func(a engine.Answer, err error) bool { return yield(eraseAnswer[S](a), err) })
	}, partitions
}

func (q typedQueries[S]) encode(state any) (body []byte, contentType string, err error) {
	if q.h.Encode != nil {
		typed, _ := state.(S) // the assertion fails for the nil value of an interface type
		return q.h.Encode(typed)
	}
	body, err = json.Marshal(state)
	return body, "application/json", err
}

func (typedQueries[S]) decode(data []byte) (any, error) {
	var state S
	err := unmarshalState(data, &state)
	return state, err
}

// collectionQueries has the methods of a flow.Map. A subkey has the Map's key type.
type collectionQueries interface {
	keyType() reflect.Type
	lookup(ctx context.Context, source flow.Source, key string, subkey any) (value any, ok bool, err error)
	// page starts at the first entry if after is nil.
	page(ctx context.Context, source flow.Source, key string, after any, n int) ([]entry, error)
}

type entry struct{ subkey, value any }

type typedCollection[K flow.MapKey, V any] struct{ m *flow.Map[K, V] }

func (typedCollection[K, V]) keyType() reflect.Type { return reflect.TypeFor[K]() }

func (c typedCollection[K, V]) lookup(ctx context.Context, source flow.Source, key string, subkey any) (any, bool, error) {
	return c.m.Lookup(ctx, source, key, subkey.(K))
}

func (c typedCollection[K, V]) page(ctx context.Context, source flow.Source, key string, after any, n int) (page []entry, _ error) {
	var typedAfter *K
	if after != nil {
		typedAfter = new(after.(K))
	}
	found, err := c.m.Page(ctx, source, key, typedAfter, n)
	for _, e := range found {
		page = append(page, entry{e.Key, e.Value})
	}
	return page, err
}
