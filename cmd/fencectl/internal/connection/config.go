// Package connection resolves fencectl's broker, TLS and SASL settings and creates clients from them.
//
// Flags override the --command-config file, which overrides the environment. As an exception, no flag turns off
// TLS when the file enables it. Certificate verification cannot be disabled, and errors never contain the password.
package connection

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
)

// Environment variables that provide defaults.
const (
	BrokersEnv  = "KAFKA_BROKERS"
	PasswordEnv = "FENCECTL_SASL_PASSWORD"
)

// Config holds the connection settings. Start with FromEnv, apply the flags, and call Resolve before connecting.
type Config struct {
	Brokers []string

	TLS        bool
	CAFile     string // PEM; empty means the system's CA certificates
	CertFile   string // PEM client certificate, for mTLS
	KeyFile    string // unencrypted PEM key for CertFile
	ServerName string // name to verify in broker certificates; empty means the broker's host

	Mechanism    string // SASL mechanism, set by SetMechanism; empty disables SASL
	User         string
	Password     string
	PasswordFile string

	CommandConfig string // path of a Java client properties file
}

// FromEnv returns the settings in the environment. The brokers default to localhost:9092.
func FromEnv() (Config, error) {
	c := Config{Password: os.Getenv(PasswordEnv)}
	if err := c.SetBrokers(cmp.Or(os.Getenv(BrokersEnv), "localhost:9092")); err != nil {
		return c, fmt.Errorf("$%s %q: %w", BrokersEnv, os.Getenv(BrokersEnv), err)
	}
	return c, nil
}

// SetBrokers sets Brokers from a comma-separated list.
func (c *Config) SetBrokers(value string) (err error) {
	c.Brokers, err = cli.SplitList(value, "HOST:PORT")
	return err
}

// SetMechanism sets Mechanism, or returns an error if the mechanism is not supported.
func (c *Config) SetMechanism(value string) error {
	if _, ok := mechanisms[value]; !ok {
		return errors.New("must be plain, scram-sha-256 or scram-sha-512")
	}
	c.Mechanism = value
	return nil
}

// Resolve reads CommandConfig and PasswordFile, and validates the result. given holds the names of the flags on the
// command line, without dashes. Validation errors are returned together, one per line.
func (c *Config) Resolve(given map[string]bool) error {
	if c.CommandConfig != "" {
		if err := c.readCommandConfig(given); err != nil {
			return fmt.Errorf("--command-config %q: %w", c.CommandConfig, err)
		}
	}
	return errors.Join(append(c.checkTLS(given), c.resolveSASL(given)...)...)
}

func (c *Config) checkTLS(given map[string]bool) (errs []error) {
	for _, name := range []string{"tls-ca", "tls-cert", "tls-key", "tls-server-name"} {
		if given[name] && !c.TLS {
			errs = append(errs, fmt.Errorf("--%s requires --tls", name))
		}
	}
	if given["tls-cert"] != given["tls-key"] {
		errs = append(errs, errors.New("--tls-cert and --tls-key must be used together"))
	}
	return errs
}

// resolveSASL validates the SASL settings and reads the password file, which overrides any other
// password.
func (c *Config) resolveSASL(given map[string]bool) (errs []error) {
	for _, name := range []string{"sasl-user", "sasl-password-file"} {
		if given[name] && c.Mechanism == "" {
			errs = append(errs, fmt.Errorf("--%s requires --sasl", name))
		}
	}
	if c.Mechanism == "" {
		return errs
	}
	if c.User == "" {
		errs = append(errs, fmt.Errorf("--sasl %s: --sasl-user is required", c.Mechanism))
	}
	if c.PasswordFile != "" {
		password, err := os.ReadFile(c.PasswordFile)
		if err != nil {
			return append(errs, fmt.Errorf("--sasl-password-file: %w", err))
		}
		c.Password = strings.TrimRight(string(password), "\r\n")
	}
	if c.Password == "" {
		errs = append(errs, fmt.Errorf("--sasl %s: a password is required; use --sasl-password-file or set $%s", c.Mechanism, PasswordEnv))
	}
	return errs
}
