package connection

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
)

// mechanisms maps each value of --sasl to its constructor.
var mechanisms = map[string]func(user, password string) sasl.Mechanism{
	"plain": func(user, password string) sasl.Mechanism {
		return plain.Auth{User: user, Pass: password}.AsMechanism()
	},
	"scram-sha-256": func(user, password string) sasl.Mechanism {
		return scram.Auth{User: user, Pass: password}.AsSha256Mechanism()
	},
	"scram-sha-512": func(user, password string) sasl.Mechanism {
		return scram.Auth{User: user, Pass: password}.AsSha512Mechanism()
	},
}

// ClientOptions returns the kgo options for the seed brokers, TLS and SASL. It returns a
// *cli.UsageError if a certificate or key cannot be loaded.
// timeout is the time limit of the whole command, from which the dial timeout is derived.
func (c *Config) ClientOptions(timeout time.Duration) ([]kgo.Opt, error) {
	opts := []kgo.Opt{
		kgo.SeedBrokers(c.Brokers...), kgo.ClientID("fencectl"), kgo.DisableClientMetrics(),
		kgo.DialTimeout(min(timeout/3, 10*time.Second)),
	}
	if c.TLS {
		config, err := c.tlsConfig()
		if err != nil {
			return nil, err
		}
		opts = append(opts, kgo.DialTLSConfig(config))
	}
	if c.Mechanism != "" {
		opts = append(opts, kgo.SASL(mechanisms[c.Mechanism](c.User, c.Password)))
	}
	return opts, nil
}

// Connect creates a client and blocks until a broker responds to it. The caller must close the
// client.
func (c *Config) Connect(ctx context.Context, timeout time.Duration) (*kgo.Client, error) {
	opts, err := c.ClientOptions(timeout)
	if err != nil {
		return nil, err
	}
	// Stop retrying before the command times out, so that the user sees the underlying error instead of
	// a timeout.
	cl, err := kgo.NewClient(append(opts, kgo.RetryTimeout(timeout/2))...)
	if err != nil {
		return nil, &cli.UsageError{Err: err}
	}
	if err := cl.Ping(ctx); err != nil {
		cl.Close()
		return nil, fmt.Errorf("cannot connect to %s: %w", strings.Join(c.Brokers, ","), err)
	}
	return cl, nil
}

func (c *Config) tlsConfig() (*tls.Config, error) {
	config := &tls.Config{ServerName: c.ServerName}
	if c.CAFile != "" {
		pem, err := os.ReadFile(c.CAFile)
		if err != nil {
			return nil, &cli.UsageError{Err: fmt.Errorf("--tls-ca: %w", err)}
		}
		if config.RootCAs = x509.NewCertPool(); !config.RootCAs.AppendCertsFromPEM(pem) {
			return nil, &cli.UsageError{Err: fmt.Errorf("--tls-ca %q: the file contains no PEM certificate", c.CAFile)}
		}
	}
	if c.CertFile != "" {
		pair, err := tls.LoadX509KeyPair(c.CertFile, c.KeyFile)
		if err != nil {
			return nil, &cli.UsageError{Err: fmt.Errorf("--tls-cert %q, --tls-key %q: %w", c.CertFile, c.KeyFile, err)}
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}
