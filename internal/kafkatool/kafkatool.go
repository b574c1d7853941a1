// Package kafkatool writes commands for Apache Kafka's own tools, for a person to paste
// into a shell.
package kafkatool

import (
	"cmp"
	"net"
	"slices"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl"
)

// Cluster is what the tools have to be told to reach a cluster.
type Cluster struct {
	Brokers string // as they are advertised, with commas between them
	Secured bool   // with TLS or SASL
}

// someBrokers is how many brokers a command names: they know the others.
const someBrokers = 3

// Of is the cluster of a client, whose brokers are those of an answer's metadata. TLS in
// a dialer of the client's own cannot be seen.
func Of(cl *kgo.Client, brokers []kmsg.MetadataResponseBroker) Cluster {
	brokers = slices.SortedFunc(slices.Values(brokers), func(a, b kmsg.MetadataResponseBroker) int { return cmp.Compare(a.NodeID, b.NodeID) })
	var addresses []string
	for _, b := range brokers[:min(someBrokers, len(brokers))] {
		addresses = append(addresses, net.JoinHostPort(b.Host, strconv.Itoa(int(b.Port))))
	}
	tls, _ := cl.OptValue(kgo.DialTLS).(bool)
	mechanisms, _ := cl.OptValue(kgo.SASL).([]sasl.Mechanism)
	return Cluster{Brokers: strings.Join(addresses, ","), Secured: tls || len(mechanisms) > 0}
}

// Command is a command line for kafka-NAME.sh. Print it last on its line, so that it can be copied.
func (c Cluster) Command(name string, args ...string) string {
	words := []string{"kafka-" + name + ".sh", "--bootstrap-server", quote(cmp.Or(c.Brokers, "HOST:PORT"))}
	if c.Secured {
		words = append(words, "--command-config", "FILE")
	}
	for _, a := range args {
		words = append(words, quote(a))
	}
	return strings.Join(words, " ")
}

// Settings says, in parentheses, what FILE is in the commands. It is empty if they have none.
func (c Cluster) Settings() string {
	if !c.Secured {
		return ""
	}
	return " (FILE has the tool's settings for TLS and SASL, such as security.protocol and sasl.jaas.config)"
}

// quote keeps a shell from reading anything but a word: a transactional id can have any
// characters, and is somebody else's.
func quote(word string) string {
	plain := func(r rune) bool {
		return r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z' || r >= '0' && r <= '9' || strings.ContainsRune("-_./:=,@%+", r)
	}
	if word != "" && !strings.ContainsFunc(word, func(r rune) bool { return !plain(r) }) {
		return word
	}
	return "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
}
