package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/connection"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/partitioner"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/redrive"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
)

// settings has the values parsed from the command line, the environment and --command-config. The
// options table describes each of them.
type settings struct {
	conn     connection.Config
	warnings []string // printed before connecting

	timeout    time.Duration
	hasTimeout bool // --timeout was given
	json       bool
	partition  int32 // -1 selects all partitions

	job     string                  // the name of a job whose definition is stored in the cluster
	jobFile *definition.Description // nil without --job-file

	group              string
	input              string
	otherInputs        []string // the inputs after the first; only for a command with severalInputs
	snapshots          string
	prefix             string
	transactionTimeout time.Duration
	outputs            []string
	deadLetters        string
	collection         string // empty selects all
	limit              int    // 0 means no limit
	partitioner        string // empty if not given
	probe              bool
	dryRun             bool
	redrive            redrive.Config
	repartition        repartitionSettings
	copyState          copyStateSettings
	transactionalID    string
	outcome            diagnose.Outcome
	producerStopped    bool
	keyFormat          keyFormat
	key                []byte
}

// option describes a command-line flag. An option without a placeholder is boolean.
type option struct {
	name, placeholder, usage string
	global                   bool // accepted by all subcommands
	set                      func(s *settings, value string) error
}

// options lists all flags in the order in which help prints them.
var options = []option{
	{"job", "NAME", "a job of package stream that has run in this cluster", false, stringFlag(func(s *settings) *string { return &s.job })},
	{"job-file", "FILE", "a file with the result of Job.Describe as JSON, for a job or version that has not run yet", false, setJobFile},
	{"group", "GROUP", "the service's consumer group", false, stringFlag(func(s *settings) *string { return &s.group })},
	{"input", "TOPIC", "the input topic", false, addInputs},
	{"snapshots", "TOPIC", "the snapshot topic", false, stringFlag(func(s *settings) *string { return &s.snapshots })},
	{"prefix", "PREFIX", "the service's TransactionalIDPrefix", false, stringFlag(func(s *settings) *string { return &s.prefix })},
	{"transaction-timeout", "DURATION", "the service's TransactionTimeout (default 1m)", false, durationFlag(func(s *settings) *time.Duration { return &s.transactionTimeout })},
	{"outputs", "TOPIC,...", "the service's output topics", false, listFlag(func(s *settings) *[]string { return &s.outputs }, "TOPIC")},
	{"dead-letters", "TOPIC", "the service's dead-letter topic", false, stringFlag(func(s *settings) *string { return &s.deadLetters })},
	{"probe", "", "also test the fence, with transactions that never commit", false, boolFlag(func(s *settings) *bool { return &s.probe })},
	{"collection", "NAME", "only this collection (default all)", false, stringFlag(func(s *settings) *string { return &s.collection })},
	{"limit", "N", "show at most N keys (default all)", false, positiveIntFlag(func(s *settings) *int { return &s.limit })},
	{"key-format", "FORMAT", "encoding of keys in arguments and output: text, hex or base64 (default text)", false, setKeyFormat},
	{"topic", "TOPIC", "the dead-letter topic", false, stringFlag(func(s *settings) *string { return &s.redrive.Topic })},
	{"match", "TEXT", "select only dead letters whose exception message contains TEXT", false, stringFlag(func(s *settings) *string { return &s.redrive.Match })},
	{"original-topic", "TOPIC", "select only dead letters that came from this topic", false, stringFlag(func(s *settings) *string { return &s.redrive.OriginalTopic })},
	{"now", "", "use the current time instead of the original timestamps", false, boolFlag(func(s *settings) *bool { return &s.redrive.UseCurrentTime })},
	{"overwrite", "", "replay records even if they can replace or hide newer records", false, boolFlag(func(s *settings) *bool { return &s.redrive.Overwrite })},
	{"allow-duplicates", "", "replay events even if a rebuilt service, or other services that read their topic, would process them twice, or if an earlier replay cannot be ruled out", false, boolFlag(func(s *settings) *bool { return &s.redrive.AllowDuplicates })},
	{"to", "TOPIC", "replay to this topic (default: each record's original topic)", false, stringFlag(func(s *settings) *string { return &s.redrive.TargetTopic })},
	{"max", "N", "replay at most N records (default all)", false, positiveIntFlag(func(s *settings) *int { return &s.redrive.MaxRecords })},
	{"skip-malformed", "", "skip records with missing or malformed dead-letter headers", false, boolFlag(func(s *settings) *bool { return &s.redrive.SkipMalformed })},
	{"partitioner", "NAME", "the producers' partitioner: murmur2 (Java, franz-go; default), fnv1a (Sarama) or crc32 (librdkafka)", false, setPartitioner},
	{"from", "N", "the input's previous partition count, if the snapshot topic was already expanded; or its intermediate count, if the input was expanded twice", false, positiveIntFlag(func(s *settings) *int { return &s.repartition.from })},
	{"settled", "", "confirm that all producers are stopped or have discovered the new partitions", false, boolFlag(func(s *settings) *bool { return &s.repartition.settled })},
	{"drain", "", "let the service start on the old partitions to process their backlog before the move", false, boolFlag(func(s *settings) *bool { return &s.repartition.drain })},
	{"to-snapshots", "TOPIC", "the new snapshot topic, which is created if it does not exist", false, stringFlag(func(s *settings) *string { return &s.copyState.snapshots })},
	{"to-input", "TOPIC,...", "the new inputs, in the order of --input (default: the same names)", false, listFlag(func(s *settings) *[]string { return &s.copyState.inputs }, "TOPIC")},
	{"to-brokers", "HOST:PORT,...", "bootstrap servers of the new cluster (default: the same cluster)", false, func(s *settings, value string) error { return s.copyState.conn.SetBrokers(value) }},
	{"to-command-config", "FILE", "client properties file for the new cluster, to which no other TLS or SASL option applies", false, stringFlag(func(s *settings) *string { return &s.copyState.conn.CommandConfig })},
	{"resume-at", "POSITION", "where each new input resumes: one of the names above, or a time such as 2027-01-04T09:00:00Z", false, setResumeAt},
	{"reset-time", "", "leave the event time behind, if it is in the future", false, boolFlag(func(s *settings) *bool { return &s.copyState.resetsTime })},
	{"transactional-id", "ID", "resolve only this transaction (default all)", false, stringFlag(func(s *settings) *string { return &s.transactionalID })},
	{"outcome", "OUTCOME", "commit or abort, if the coordinator's log does not show it", false, setOutcome},
	{"producer-stopped", "", "confirm that no running member uses the transactional IDs to complete", false, boolFlag(func(s *settings) *bool { return &s.producerStopped })},
	{"dry-run", "", "show what would be replayed, and change nothing", false, boolFlag(func(s *settings) *bool { return &s.dryRun })},

	{"partition", "N", "only this partition (default all)", true, setPartition},
	{"brokers", "HOST:PORT,...", "bootstrap servers (default $" + connection.BrokersEnv + ", else localhost:9092)", true, func(s *settings, value string) error { return s.conn.SetBrokers(value) }},
	{"timeout", "DURATION", "time limit for the whole command (default 30s)", true, durationFlag(func(s *settings) *time.Duration { return &s.timeout })},
	{"format", "FORMAT", "output format: text, or json for one object per line (default text)", true, setFormat},
	{"command-config", "FILE", "Kafka client properties file (see below); overrides environment variables and is overridden by options", true, stringFlag(func(s *settings) *string { return &s.conn.CommandConfig })},
	{"tls", "", "connect with TLS", true, boolFlag(func(s *settings) *bool { return &s.conn.TLS })},
	{"tls-ca", "FILE", "trust only the CA certificates in this PEM file", true, stringFlag(func(s *settings) *string { return &s.conn.CAFile })},
	{"tls-cert", "FILE", "client certificate for mTLS, in PEM format", true, stringFlag(func(s *settings) *string { return &s.conn.CertFile })},
	{"tls-key", "FILE", "private key of the client certificate, in PEM format; if it is encrypted, set ssl.key.password in --command-config", true, stringFlag(func(s *settings) *string { return &s.conn.KeyFile })},
	{"tls-server-name", "NAME", "host name to verify in broker certificates (default: the broker's host)", true, stringFlag(func(s *settings) *string { return &s.conn.ServerName })},
	{"sasl", "MECHANISM", "SASL mechanism: plain, scram-sha-256, scram-sha-512 or aws-msk-iam", true, func(s *settings, value string) error { return s.conn.SetMechanism(value) }},
	{"sasl-user", "NAME", "SASL user name", true, stringFlag(func(s *settings) *string { return &s.conn.User })},
	{"sasl-password-file", "FILE", "file that contains the SASL password (default: the value of $" + connection.PasswordEnv + ")", true, stringFlag(func(s *settings) *string { return &s.conn.PasswordFile })},
}

var shortNames = map[string]string{"format": "o"}

// accumulating lists the options whose values add up if they are repeated. For the others, the last value applies.
var accumulating = []string{"input", "outputs", "to-input"}

func optionByName(name string) option {
	return options[slices.IndexFunc(options, func(o option) bool { return o.name == name })]
}

func stringFlag(field func(*settings) *string) func(*settings, string) error {
	return func(s *settings, value string) error {
		if value == "" {
			return errors.New("must not be empty")
		}
		*field(s) = value
		return nil
	}
}

func durationFlag(field func(*settings) *time.Duration) func(*settings, string) error {
	return func(s *settings, value string) error {
		d, err := time.ParseDuration(value)
		if err != nil || d <= 0 {
			return errors.New("must be a positive duration, such as 90s or 2m")
		}
		*field(s) = d
		return nil
	}
}

func listFlag(field func(*settings) *[]string, placeholder string) func(*settings, string) error {
	return func(s *settings, value string) error {
		items, err := cli.SplitList(value, placeholder)
		if err != nil {
			return err
		}
		for _, item := range items {
			if !slices.Contains(*field(s), item) {
				*field(s) = append(*field(s), item)
			}
		}
		return nil
	}
}

func addInputs(s *settings, value string) error {
	inputs := s.inputs()
	if err := listFlag(func(*settings) *[]string { return &inputs }, "TOPIC")(s, value); err != nil {
		return err
	}
	s.input, s.otherInputs = inputs[0], inputs[1:]
	return nil
}

func (s *settings) inputs() []string {
	if s.input == "" {
		return nil
	}
	return append([]string{s.input}, s.otherInputs...)
}

func positiveIntFlag(field func(*settings) *int) func(*settings, string) error {
	return func(s *settings, value string) error {
		n, err := strconv.Atoi(value)
		if err != nil || n < 1 {
			return errors.New("must be a positive integer")
		}
		*field(s) = n
		return nil
	}
}

func boolFlag(field func(*settings) *bool) func(*settings, string) error {
	return func(s *settings, value string) (err error) {
		if *field(s), err = strconv.ParseBool(value); err != nil {
			return errors.New("must be true or false, or have no value")
		}
		return nil
	}
}

func setPartition(s *settings, value string) error {
	n, err := strconv.ParseInt(value, 10, 32)
	if err != nil || n < 0 {
		return errors.New("must be a non-negative integer")
	}
	s.partition = int32(n)
	return nil
}

func setFormat(s *settings, value string) error {
	if value != "text" && value != "json" {
		return errors.New("must be text or json")
	}
	s.json = value == "json"
	return nil
}

func setKeyFormat(s *settings, value string) error {
	if _, ok := keyFormats[keyFormat(value)]; !ok {
		return errors.New("must be text, hex or base64")
	}
	s.keyFormat = keyFormat(value)
	return nil
}

// parse parses a subcommand's arguments. Options may come before or after the positional argument.
// All errors are returned together, one per line.
func parse(c command, args []string) (*settings, error) {
	s := &settings{timeout: 30 * time.Second, transactionTimeout: time.Minute, partition: -1, keyFormat: "text", outcome: diagnose.Unknown}
	var errs []error
	addError := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }

	var err error
	if s.conn, err = connection.FromEnv(); err != nil {
		errs = append(errs, err)
	}
	fs := flag.NewFlagSet(c.name, flag.ContinueOnError)
	fs.SetOutput(io.Discard)
	fs.Usage = func() {}
	given := make(map[string]bool)
	for _, o := range options {
		if !c.accepts(o) {
			continue
		}
		var previous string
		set := func(value string) error {
			if given[o.name] && value != previous && !slices.Contains(accumulating, o.name) {
				s.warnings = append(s.warnings, fmt.Sprintf("--%s takes one value: %q replaces %q", o.name, value, previous))
			}
			given[o.name], previous = true, value
			if err := o.set(s, value); err != nil {
				addError("--%s %q: %w", o.name, value, err)
			}
			return nil
		}
		if o.placeholder == "" {
			fs.BoolFunc(o.name, o.usage, set)
		} else {
			fs.Func(o.name, o.usage, set)
		}
		if name := shortNames[o.name]; name != "" {
			fs.Func(name, o.usage, set)
		}
	}
	var arguments []string
	hasBadFlag := false
	for len(args) > 0 {
		err := fs.Parse(args)
		if err != nil && fs.NArg() == len(args) { // package flag does not consume a malformed flag
			args = args[1:]
		} else {
			args = fs.Args()
		}
		switch {
		case errors.Is(err, flag.ErrHelp):
			return nil, err
		case err != nil: // unknown flag, or flag without its value
			hasBadFlag = true
			addError("%w", err)
		case len(args) > 0:
			arguments, args = append(arguments, args[0]), args[1:]
		}
	}
	jobOption := slices.IndexFunc(c.jobOptions, func(name string) bool { return given[name] })
	if jobOption >= 0 {
		errs = append(errs, checkJobOptions(c.jobOptions[jobOption], given))
	}
	for _, name := range c.required {
		if !given[name] && jobOption < 0 {
			addError("--%s %s is required: %s", name, optionByName(name).placeholder, optionByName(name).usage)
		}
	}
	if len(s.otherInputs) > 0 && !c.severalInputs {
		addError("--input %q: %s takes one input topic", s.inputs(), c.name)
	}
	if !hasBadFlag { // the value of an unknown flag would be misreported as an argument
		if err := s.setArguments(c, arguments); err != nil {
			errs = append(errs, err)
		}
	}
	s.hasTimeout = given["timeout"]
	errs = append(errs, s.conn.Resolve(given))
	s.warnings = append(s.warnings, s.conn.Warnings...)
	return s, errors.Join(errs...)
}

func (s *settings) setArguments(c command, arguments []string) error {
	switch {
	case c.argument == "" && len(arguments) > 0:
		return fmt.Errorf("%q: unexpected arguments; this subcommand takes only options", arguments)
	case c.argument == "":
		return nil
	case len(arguments) != 1:
		return fmt.Errorf("%q: exactly one %s is required; if it starts with a dash, put -- before it", arguments, c.argument)
	case arguments[0] == "":
		return fmt.Errorf("%s %q: must not be empty", c.argument, arguments[0])
	}
	var err error
	if s.key, err = s.keyFormat.parse(arguments[0]); err != nil {
		return fmt.Errorf("%s %q: %w", c.argument, arguments[0], err)
	}
	return nil
}

func setPartitioner(s *settings, value string) error {
	if partitioner.ByName[value] == nil && value != partitioner.Original {
		return errors.New("must be one of " + strings.Join(slices.Sorted(maps.Keys(partitioner.ByName)), ", ") + "; redrive also accepts " + partitioner.Original)
	}
	s.partitioner = value
	return nil
}
