package commit

import (
	"context"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/state/table"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

func randomOutput(r *rand.Rand) kgo.Record {
	field := func() []byte {
		return faketest.Pick(r, nil, []byte{}, []byte{byte(r.Uint32())}, make([]byte, r.IntN(maxOutputBlock/2)))
	}
	type contextKey struct{}
	output := kgo.Record{
		Topic:     faketest.Pick(r, "a", "b"),
		Partition: r.Int32N(4) - 1,
		Key:       field(),
		Value:     field(),
		Timestamp: faketest.Pick(r, time.Time{}, time.UnixMilli(0), time.UnixMilli(r.Int64N(1e13)-1e12)),
		Context:   faketest.Pick(r, nil, context.WithValue(context.Background(), contextKey{}, r.Int())),
	}
	for range r.IntN(3) {
		output.Headers = append(output.Headers, kgo.RecordHeader{Key: faketest.Pick(r, "", "h"), Value: field()})
	}
	return output
}

func TestPackedOutputsComeBackUnchangedWithTheirCauses(t *testing.T) {
	for seed := range faketest.Seeds(100) {
		r := rand.New(rand.NewPCG(seed, 0))
		var want, got []kgo.Record
		var wantCauses, gotCauses []table.Cause
		var packed PackedOutputs
		var merged mergedOutputs

		for offset := range int64(20) {
			source := SourceRecord{Input: r.IntN(3), Offset: offset - 1}
			for index := range 1 + r.Int32N(3) {
				output := randomOutput(r)
				packed.Add(&output)
				want = append(want, output)
				wantCauses = append(wantCauses, table.Cause{Offset: source.Offset, Input: int32(source.Input), Index: index})
			}
			merged.add(&packed, source)
			packed.Reset()
		}

		for output, cause := range merged.all {
			got = append(got, *output)
			gotCauses = append(gotCauses, cause)
		}
		require.Equal(t, want, got, "seed %d", seed)
		require.Equal(t, wantCauses, gotCauses, "seed %d", seed)
		require.Equal(t, len(want), merged.count)
	}
}
