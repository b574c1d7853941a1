package wire

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
)

// TransactionVersion returns the cluster's finalized transaction.version, or 0 if it has none. It
// cannot be derived from the request versions that brokers advertise.
func TransactionVersion(ctx context.Context, cl *kgo.Client) (int16, error) {
	// Leave the software name empty so that kgo fills in the user's. The broker labels the connection
	// with it from then on.
	r := kmsg.NewPtrApiVersionsRequest()
	resp, err := r.RequestWith(ctx, cl)
	if err != nil {
		return 0, err
	}
	if err := kerr.ErrorForCode(resp.ErrorCode); err != nil {
		return 0, err
	}

	for _, f := range resp.FinalizedFeatures {
		if f.Name == "transaction.version" {
			return f.MaxVersionLevel, nil
		}
	}
	return 0, nil
}

// IsUnsupported reports whether the broker or kgo.MaxVersions rules a request out. kgo does not
// export its errors for that.
func IsUnsupported(err error) bool {
	if err == nil {
		return false
	}
	return errors.Is(err, kerr.UnsupportedVersion) ||
		strings.Contains(err.Error(), "broker is too old") ||
		strings.Contains(err.Error(), "request key is unknown")
}

// txnV2Versions are the request versions from which a client uses transaction.version 2, where
// partitions and offsets are registered implicitly and every transaction has a new epoch.
var txnV2Versions = map[kmsg.Key]int16{kmsg.Produce: 12, kmsg.TxnOffsetCommit: 5, kmsg.EndTxn: 5}

// UsableTxnVersion returns the transaction.version that a client can use: the cluster's, but at most 1 if the
// user's kgo.MaxVersions rules out version 2. user may be nil.
func UsableTxnVersion(user *kversion.Versions, transactionVersion int16) int16 {
	if user == nil {
		return transactionVersion
	}
	for key, minVersion := range txnV2Versions {
		if v, ok := user.LookupMaxKeyVersion(key.Int16()); !ok || v < minVersion {
			return min(transactionVersion, 1)
		}
	}
	return transactionVersion
}

// maxAddPartitionsVersion is the last version of AddPartitionsToTxn for clients. The later ones are for brokers.
const maxAddPartitionsVersion = 3

// LimitVersions returns the maximum request versions for a client that sends this library's own requests, within the user's, which may be nil.
// A newer version can change what a field means, so an upgrade of kgo must not raise them.
func LimitVersions(user *kversion.Versions) *kversion.Versions {
	tested := kversion.V4_4_0()
	limited := new(kversion.Versions)
	cmp.Or(user, kversion.Stable()).EachMaxKeyVersion(func(k, v int16) {
		if highest, isTested := tested.LookupMaxKeyVersion(k); isTested {
			v = min(v, highest)
		}
		limited.SetMaxKeyVersion(k, v)
	})
	return limited
}

// PinVersions returns the maximum request versions for a transactional client, within those of
// LimitVersions. Below transaction.version 2 it excludes the versions that skip registering offsets and
// partitions, so the client keeps its protocol even if the cluster is upgraded while it runs.
func PinVersions(user *kversion.Versions, transactionVersion int16) *kversion.Versions {
	transactionVersion = UsableTxnVersion(user, transactionVersion)

	pinned := new(kversion.Versions)
	LimitVersions(user).EachMaxKeyVersion(func(k, v int16) {
		if minVersion, ok := txnV2Versions[kmsg.Key(k)]; ok && transactionVersion < 2 {
			v = min(v, minVersion-1)
		}
		if kmsg.Key(k) == kmsg.AddPartitionsToTxn {
			v = min(v, maxAddPartitionsVersion)
		}
		pinned.SetMaxKeyVersion(k, v)
	})
	return pinned
}

// NewTransactionVersion returns a function like [TransactionVersion] whose concurrent calls share
// requests, and that waits only briefly for a silent broker.
func NewTransactionVersion(cl *kgo.Client) func(context.Context) (int16, error) {
	type nothing struct{}
	lookups := newBatcher(func(results map[nothing]result[int16]) {
		results[nothing{}] = firstVersionResult(cl)
	})
	return func(ctx context.Context) (int16, error) { return lookups.get(ctx, nothing{}) }
}

const (
	// repeatVersionAfter is how long a lookup of transaction.version waits for its requests before it sends another.
	repeatVersionAfter = 2 * time.Second
	// maxVersionRequests limits the requests of one lookup, because all brokers may be silent.
	maxVersionRequests = 4
)

// firstVersionResult repeats a slow request, and returns the first result. kgo may choose any broker, even one that is silent.
// There the request can wait behind others until kgo no longer retries it, although any broker could have answered.
func firstVersionResult(cl *kgo.Client) result[int16] {
	ctx, cancel := context.WithCancel(cl.Context())
	defer cancel()

	results := make(chan result[int16], maxVersionRequests)
	for range maxVersionRequests {
		go func() {
			version, err := TransactionVersion(ctx, cl)
			results <- result[int16]{version, err}
		}()

		select {
		case first := <-results:
			return first
		case <-time.After(repeatVersionAfter):
		}
	}
	return <-results
}
