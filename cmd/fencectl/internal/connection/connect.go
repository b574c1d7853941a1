package connection

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
)

// ClientOptions returns the kgo options for the seed brokers, TLS and SASL. Resolve must have succeeded.
// timeout is the time limit of the whole command, from which the dial timeout is derived.
func (c *Config) ClientOptions(timeout time.Duration) []kgo.Opt {
	opts := []kgo.Opt{
		kgo.SeedBrokers(c.Brokers...), kgo.ClientID("fencectl"), kgo.DisableClientMetrics(),
		kgo.DialTimeout(min(timeout/3, 10*time.Second)),
	}
	if c.TLS {
		opts = append(opts, kgo.DialTLSConfig(c.tlsConfig))
	}
	if c.Mechanism != "" {
		opts = append(opts, kgo.SASL(c.mechanism))
	}
	return append(opts, c.Extra...)
}

// Connect creates a client and blocks until a broker responds to it. The caller must close the
// client.
func (c *Config) Connect(ctx context.Context, timeout time.Duration) (*kgo.Client, error) {
	if c.token != nil { // otherwise a failure of the token endpoint would be blamed on the brokers
		if _, err := c.token(ctx); err != nil {
			return nil, err
		}
	}
	// Stop retrying before the command times out, so that the user sees the underlying error instead of
	// a timeout.
	cl, err := kgo.NewClient(append(c.ClientOptions(timeout), kgo.RetryTimeout(timeout/2))...)
	if err != nil {
		return nil, &cli.UsageError{Err: err}
	}
	if err := cl.Ping(ctx); err != nil {
		cl.Close()
		if strings.Contains(err.Error(), "cannot determine the region") { // from package aws
			err = fmt.Errorf("%w; set $AWS_REGION", err)
		}
		return nil, fmt.Errorf("cannot connect to %s: %w", strings.Join(c.Brokers, ","), err)
	}
	return cl, nil
}
