package kafkaopts

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
)

// This file limits how long a SASL mechanism may take to get its credentials. kgo passes it the client's context, and sends
// nothing else to that broker meanwhile. So a token request that hangs would block the client until a restart.

const credentialsTimeout = 30 * time.Second

// withLoginTimeout returns opts with each SASL mechanism wrapped in a limitedMechanism. settings is the result of Inspect for opts.
func withLoginTimeout(opts []kgo.Opt, settings *kgo.Client) []kgo.Opt {
	var limited []sasl.Mechanism
	for _, mechanism := range mechanismsOf(settings) {
		limited = append(limited, limitedMechanism{mechanism})
	}
	if len(limited) == 0 {
		return opts
	}

	// kgo.SASL adds to the earlier mechanisms instead of replacing them.
	others := slices.DeleteFunc(slices.Clone(opts), func(o kgo.Opt) bool {
		cl, err := Inspect([]kgo.Opt{o})
		return err == nil && len(mechanismsOf(cl)) > 0
	})
	return append(others, kgo.SASL(limited...))
}

func mechanismsOf(cl *kgo.Client) []sasl.Mechanism {
	mechanisms, _ := cl.OptValue(kgo.SASL).([]sasl.Mechanism)
	return mechanisms
}

type limitedMechanism struct{ sasl.Mechanism }

// Authenticate cancels the mechanism's context only while the call runs, because a source of tokens may keep that context.
func (m limitedMechanism) Authenticate(ctx context.Context, host string) (sasl.Session, []byte, error) {
	limited, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stopWatchingClient := context.AfterFunc(ctx, cancel)
	defer stopWatchingClient()
	timer := time.AfterFunc(credentialsTimeout, cancel)

	session, message, err := m.Mechanism.Authenticate(limited, host)
	hasTimedOut := !timer.Stop()
	if err != nil && hasTimedOut {
		// The cause is not wrapped, because kgo and the library take context.Canceled for the end of their own request.
		err = fmt.Errorf("the SASL mechanism %s has not returned credentials within %v: %v", m.Name(), credentialsTimeout, err)
	}
	return session, message, err
}

// Close implements sasl.ClosingMechanism.
func (m limitedMechanism) Close() {
	if closing, ok := m.Mechanism.(sasl.ClosingMechanism); ok {
		closing.Close()
	}
}
