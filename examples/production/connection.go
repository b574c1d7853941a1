package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

// connectionOptions returns the broker, TLS and SASL options from the environment. Password and
// certificate files are read for each new connection, so they can be rotated without a restart.
// While the pod and the brokers have different credentials, the service waits as in an outage.
//
//	KAFKA_BROKERS                     host:port,...
//	KAFKA_CA                          PEM file with the CA certificate; enables TLS
//	KAFKA_CERTIFICATE, KAFKA_KEY      PEM files with the client certificate and key, for mTLS
//	KAFKA_USER, KAFKA_PASSWORD_FILE   credentials for SCRAM-SHA-512
func connectionOptions() []kgo.Opt {
	opts := []kgo.Opt{kgo.SeedBrokers(strings.Split(os.Getenv("KAFKA_BROKERS"), ",")...)}
	if ca := os.Getenv("KAFKA_CA"); ca != "" {
		opts = append(opts, kgo.Dialer(func(ctx context.Context, network, host string) (net.Conn, error) {
			config, err := loadTLSConfig(ca, os.Getenv("KAFKA_CERTIFICATE"), os.Getenv("KAFKA_KEY"))
			if err != nil {
				return nil, err
			}
			return (&tls.Dialer{NetDialer: &net.Dialer{Timeout: 10 * time.Second}, Config: config}).DialContext(ctx, network, host)
		}))
	}
	if user := os.Getenv("KAFKA_USER"); user != "" {
		opts = append(opts, kgo.SASL(scram.Sha512(func(context.Context) (scram.Auth, error) {
			password, err := os.ReadFile(os.Getenv("KAFKA_PASSWORD_FILE"))
			return scram.Auth{User: user, Pass: strings.TrimSpace(string(password))}, err
		})))
	}
	return opts
}

func loadTLSConfig(ca, certificate, key string) (*tls.Config, error) {
	text, err := os.ReadFile(ca)
	if err != nil {
		return nil, err
	}
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	if !config.RootCAs.AppendCertsFromPEM(text) {
		return nil, fmt.Errorf("KAFKA_CA: %s contains no PEM certificate", ca)
	}
	if certificate != "" {
		clientCert, err := tls.LoadX509KeyPair(certificate, key)
		if err != nil {
			return nil, err
		}
		config.Certificates = []tls.Certificate{clientCert}
	}
	return config, nil
}
