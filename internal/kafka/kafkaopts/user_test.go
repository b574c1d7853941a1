package kafkaopts

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

func TestFetchSizesAdaptUnlessTheUserSetsThePartitionSize(t *testing.T) {
	const kgoFetchMaxBytes = 50 << 20
	for name, c := range map[string]struct {
		opts []kgo.Opt
		want int
	}{
		"no size":                     {nil, kgoFetchMaxBytes},
		"a small response":            {[]kgo.Opt{kgo.FetchMaxBytes(100)}, 100},
		"a partition size of 1":       {[]kgo.Opt{kgo.FetchMaxPartitionBytes(1)}, 0},
		"a partition size of 2":       {[]kgo.Opt{kgo.FetchMaxPartitionBytes(2)}, 0},
		"kgo's default, set":          {[]kgo.Opt{kgo.FetchMaxPartitionBytes(1 << 20)}, 0},
		"a size that kgo then lowers": {[]kgo.Opt{kgo.FetchMaxPartitionBytes(200), kgo.FetchMaxBytes(100)}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			user, err := Read(append(c.opts, kgo.ConsumerGroup("group"), kgo.ConsumeTopics("input")))
			require.NoError(t, err)
			require.Equal(t, c.want, user.AdaptiveFetchMaxBytes)
		})
	}
}
