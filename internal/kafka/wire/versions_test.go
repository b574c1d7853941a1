package wire

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
)

func TestANewerKgoRaisesNoRequestVersion(t *testing.T) {
	tested := map[kmsg.Key]int16{kmsg.Produce: 13, kmsg.Fetch: 18, kmsg.InitProducerID: 5, kmsg.TxnOffsetCommit: 6, kmsg.EndTxn: 5}
	newer := kversion.Stable()
	for key := range tested {
		newer.SetMaxKeyVersion(key.Int16(), 99)
	}

	for _, versions := range []*kversion.Versions{LimitVersions(newer), PinVersions(newer, 2)} {
		for key, want := range tested {
			got, _ := versions.LookupMaxKeyVersion(key.Int16())
			require.Equal(t, want, got, key.Name())
		}
	}
}
