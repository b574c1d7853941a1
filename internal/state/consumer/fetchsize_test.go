package consumer

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/wire"
)

func TestTheExpansionOfAFetchIncludesItsHeaders(t *testing.T) {
	record := &kgo.Record{Headers: make([]kgo.RecordHeader, 500)}
	partition := kgo.FetchPartition{Records: []*kgo.Record{record, record}}
	var sizer fetchSizer

	sizer.countHeaders(kgo.Fetches{{Topics: []kgo.FetchTopic{{Partitions: []kgo.FetchPartition{partition}}}}})

	require.EqualValues(t, 1000*wire.HeaderMemory, sizer.decodedBytes.Load())
}
