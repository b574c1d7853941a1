package wire

import (
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/kafkafence/persistence/internal/testing/faketest"
)

func TestCoordinatorsAreLookedUpTogetherAndOnce(t *testing.T) {
	const names = 50
	for name, c := range map[string]struct {
		versions    *kversion.Versions
		maxRequests int32
	}{
		"several names in a request": {kversion.Stable(), names / 4},
		"one name in a request":      {kversion.V2_5_0(), names},
	} {
		t.Run(name, func(t *testing.T) {
			faketest.Bubble(t, func(t *testing.T) {
				f := faketest.Virtual(t, 3)
				var requests atomic.Int32
				f.ControlKey(kmsg.FindCoordinator.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
					f.KeepControl()
					requests.Add(1)
					f.SleepControl(func() { time.Sleep(time.Millisecond) })
					return nil, nil, false
				})

				coordinators := NewCoordinators(f.Client(kgo.MaxVersions(c.versions)))
				for range 2 {
					var lookups sync.WaitGroup
					for i := range names {
						lookups.Go(func() {
							broker, err := coordinators.Find(t.Context(), TransactionCoordinator, strconv.Itoa(i))
							assert.NoError(t, err)
							assert.Equal(t, f.CoordinatorFor(strconv.Itoa(i)), broker)
						})
					}
					lookups.Wait()
				}
				require.LessOrEqual(t, requests.Load(), c.maxRequests)

				before := requests.Load()
				coordinators.ForgetBroker(f.CoordinatorFor("0"))
				_, err := coordinators.Find(t.Context(), TransactionCoordinator, "0")
				require.NoError(t, err)
				require.Equal(t, before+1, requests.Load())
			})
		})
	}
}

func TestALookupOfACoordinatorWaitsForASilentBrokerOnlyBrieflyAndOnce(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		f := faketest.Virtual(t, 3)
		silenceFirstBrokerAsked(f, kmsg.FindCoordinator)

		coordinators := NewCoordinators(f.Client())
		began := time.Now()
		for i := range 10 {
			_, err := coordinators.Find(t.Context(), GroupCoordinator, strconv.Itoa(i))
			require.NoError(t, err)
		}
		require.Equal(t, askNextAfter, time.Since(began))
	})
}

func TestALookupOfACoordinatorGetsPastABrokerThatIsBehind(t *testing.T) {
	faketest.Bubble(t, func(t *testing.T) {
		f := faketest.Virtual(t, 3)
		behind := int32(-1) // the first broker that is asked
		f.ControlKey(kmsg.FindCoordinator.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
			f.KeepControl()
			if behind < 0 {
				behind = f.CurrentNode()
			}
			resp := r.ResponseKind().(*kmsg.FindCoordinatorResponse)
			resp.Coordinators = []kmsg.FindCoordinatorResponseCoordinator{{Key: "g", ErrorCode: kerr.CoordinatorNotAvailable.Code}}
			return resp, nil, f.CurrentNode() == behind
		})

		coordinators := NewCoordinators(f.Client())
		_, err := coordinators.Find(t.Context(), GroupCoordinator, "g")
		require.ErrorIs(t, err, kerr.CoordinatorNotAvailable)
		_, err = coordinators.Find(t.Context(), GroupCoordinator, "g")
		require.NoError(t, err)
	})
}
