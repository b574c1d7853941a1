package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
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
func (s *settings) ClientOptions() ([]kgo.Opt, error) {
	opts := []kgo.Opt{
		kgo.SeedBrokers(s.brokers...), kgo.ClientID("fencectl"), kgo.DisableClientMetrics(),
		kgo.DialTimeout(min(s.timeout/3, 10*time.Second)),
	}
	if s.tls {
		config, err := s.tlsConfig()
		if err != nil {
			return nil, err
		}
		opts = append(opts, kgo.DialTLSConfig(config))
	}
	if s.sasl != "" {
		opts = append(opts, kgo.SASL(mechanisms[s.sasl](s.saslUser, s.saslPassword)))
	}
	return opts, nil
}

// Connect creates a client and blocks until a broker responds to it. The caller must close the
// client.
func connect(ctx context.Context, s *settings) (*kgo.Client, error) {
	opts, err := s.ClientOptions()
	if err != nil {
		return nil, err
	}
	// Stop retrying before the command times out, so that the user sees the underlying error instead of
	// a timeout.
	cl, err := kgo.NewClient(append(opts, kgo.RetryTimeout(s.timeout/2))...)
	if err != nil {
		return nil, &usageError{err}
	}
	if err := cl.Ping(ctx); err != nil {
		cl.Close()
		return nil, fmt.Errorf("cannot connect to %s: %w", strings.Join(s.brokers, ","), err)
	}
	return cl, nil
}

func (s *settings) tlsConfig() (*tls.Config, error) {
	config := &tls.Config{ServerName: s.tlsServerName}
	if s.tlsCA != "" {
		pem, err := os.ReadFile(s.tlsCA)
		if err != nil {
			return nil, &usageError{fmt.Errorf("--tls-ca: %w", err)}
		}
		if config.RootCAs = x509.NewCertPool(); !config.RootCAs.AppendCertsFromPEM(pem) {
			return nil, &usageError{fmt.Errorf("--tls-ca %q: the file contains no PEM certificate", s.tlsCA)}
		}
	}
	if s.tlsCert != "" {
		pair, err := tls.LoadX509KeyPair(s.tlsCert, s.tlsKey)
		if err != nil {
			return nil, &usageError{fmt.Errorf("--tls-cert %q, --tls-key %q: %w", s.tlsCert, s.tlsKey, err)}
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}

var errMissingFromResponse = errors.New("missing from the broker's response")
