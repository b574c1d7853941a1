// Package connection resolves fencectl's broker, TLS and SASL settings and creates clients from them.
//
// Flags override the --command-config file, which overrides the environment. As an exception, no flag turns off
// TLS when the file enables it. Certificate verification cannot be disabled. Each security setting in the file is
// applied, or named in an error or a warning. Errors and warnings never contain secrets.
package connection

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/connection/properties"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/connection/token"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

const (
	BrokersEnv  = "KAFKA_BROKERS"
	PasswordEnv = "FENCECTL_SASL_PASSWORD"
)

// Config has the connection settings. Start with FromEnv, apply the flags, and call Resolve before connecting.
type Config struct {
	Brokers []string
	Extra   []kgo.Opt // lets tests dial a virtual network

	TLS        bool
	CAFile     string // PEM; empty means the system's CA certificates
	CertFile   string // PEM client certificate, for mTLS
	KeyFile    string // PEM key for CertFile
	ServerName string // name to verify in broker certificates; empty means the broker's host

	Mechanism    string // SASL mechanism, set by SetMechanism; empty disables SASL
	User         string
	Password     string
	PasswordFile string

	CommandConfig string // path of a Kafka client properties file

	Warnings []string // set by Resolve, for the caller to print before connecting

	listeners []string // the lower-case LISTENER:// prefixes of Brokers

	// Set by Resolve.
	tlsConfig *tls.Config    // nil without TLS
	mechanism sasl.Mechanism // nil without SASL
	token     token.Source   // nil without OAUTHBEARER

	cluster *wire.ClusterGuard // set by Connect
}

// FromEnv returns the settings in the environment. The brokers default to localhost:9092.
func FromEnv() (Config, error) {
	c := Config{Password: os.Getenv(PasswordEnv)}
	if err := c.SetBrokers(cmp.Or(os.Getenv(BrokersEnv), "localhost:9092")); err != nil {
		return c, fmt.Errorf("$%s %s: %w", BrokersEnv, quoteIfSafe(os.Getenv(BrokersEnv)), err)
	}
	return c, nil
}

var brokerAddress = regexp.MustCompile(`^(?:([\w-]+)://)?([\pL\w.%:\[\]-]+)$`)

// SetBrokers sets Brokers from a comma-separated list of [LISTENER://]HOST:PORT.
func (c *Config) SetBrokers(value string) error {
	errSyntax := errors.New("must be a comma-separated list of HOST:PORT")
	var brokers, listeners []string
	for _, item := range properties.List(value) {
		match := brokerAddress.FindStringSubmatch(item)
		if match == nil {
			return errSyntax
		}
		brokers = append(brokers, match[2])
		if match[1] != "" {
			listeners = append(listeners, strings.ToLower(match[1]))
		}
	}
	if len(brokers) == 0 {
		return errSyntax
	}
	c.Brokers, c.listeners = brokers, listeners
	return nil
}

// SetMechanism sets Mechanism, or returns an error if the mechanism cannot be configured with flags.
func (c *Config) SetMechanism(value string) error {
	if !slices.Contains([]string{plainName, scram256Name, scram512Name, mskIAMName}, value) {
		return errors.New("must be plain, scram-sha-256, scram-sha-512 or aws-msk-iam; for OAuth, use --command-config")
	}
	c.Mechanism = value
	return nil
}

// Resolve reads all files that the settings name, and validates the result. It does not use the network. given holds
// the names of the flags on the command line, without dashes. Errors are returned together, one per line.
func (c *Config) Resolve(given map[string]bool) error {
	f, err := openCommandConfig(c.CommandConfig)
	if err != nil {
		return err
	}
	r := &resolver{Config: c, file: f, givenFlags: given}
	r.resolve()
	c.Warnings = r.warnings
	return errors.Join(r.errs...)
}

// maxFileSize limits every file that is read. Java's own truststore has about 200 kB.
const maxFileSize = 4 << 20

// readFile reads a file or a pipe. Its errors omit the path, which a mistake in a properties file can fill with a secret.
func readFile(path string) (data []byte, err error) {
	f, err := os.Open(path)
	if err == nil {
		defer f.Close()
		data, err = io.ReadAll(io.LimitReader(f, maxFileSize+1))
	}
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
		return nil, pathErr.Err
	}
	if len(data) > maxFileSize {
		return nil, fmt.Errorf("the file is larger than %d MiB", maxFileSize>>20)
	}
	return data, err
}
