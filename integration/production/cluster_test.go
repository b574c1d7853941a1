// Package production runs examples/production on a secured Kafka, as it is deployed.
package production

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/subprocess"
)

// secured is a Kafka cluster with TLS, SCRAM and ACLs, and the programs that use it.
type secured struct {
	*testing.T
	*kafkatest.Cluster
	admin    *kadm.Client // uses the plaintext listener, where everything is allowed
	client   *kgo.Client
	dir      string
	ca       string // file path
	service  string // path of the example's binary
	fencectl string
}

func start(t *testing.T) *secured {
	s := startWithoutService(t)
	s.service = s.build("examples/production", ".")
	return s
}

func startWithoutService(t *testing.T) *secured {
	s := &secured{T: t, dir: t.TempDir()}
	certificate, key := s.certificate()
	s.ca = s.file("ca.crt", certificate)
	// Connections must reauthenticate every three seconds.
	s.Cluster = kafkatest.Start(t, kafkatest.Secured(certificate, key), kafkatest.BrokerConfig("listener.name.secure.connections.max.reauth.ms", "3000"))
	var err error
	s.client, err = kgo.NewClient(kgo.SeedBrokers(s.Brokers()...))
	require.NoError(t, err)
	t.Cleanup(s.client.Close)
	s.admin = kadm.NewClient(s.client)
	s.fencectl = s.build("", "./cmd/fencectl")
	return s
}

// certificate returns a self-signed certificate and its key.
func (s *secured) certificate() (certificate, key string) {
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(s, err)
	about := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "kafka"}, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageDigitalSignature}
	der, err := x509.CreateCertificate(rand.Reader, about, about, private.Public(), private)
	require.NoError(s, err)
	secret, err := x509.MarshalPKCS8PrivateKey(private)
	require.NoError(s, err)
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})), string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: secret}))
}

func (s *secured) file(name, text string) string {
	path := filepath.Join(s.dir, name)
	require.NoError(s, os.WriteFile(path, []byte(text), 0o600))
	return path
}

func (s *secured) build(module, program string) string {
	root, err := filepath.Abs("../..")
	require.NoError(s, err)
	out := filepath.Join(s.dir, "program-"+filepath.Base(module+program))
	cmd := exec.Command("go", "build", "-o", out, program)
	cmd.Dir = filepath.Join(root, module)
	output, err := cmd.CombinedOutput()
	require.NoError(s, err, string(output))
	return out
}

// setPassword sets a user's password, and creates the user if necessary.
func (s *secured) setPassword(user, password string) {
	done, err := s.admin.AlterUserSCRAMs(context.Background(), nil, []kadm.UpsertSCRAM{{User: user, Mechanism: kadm.ScramSha512, Iterations: 4096, Password: password}})
	require.NoError(s, err)
	require.NoError(s, done.Error())
}

// permission is an ACL.
type permission struct {
	on   string // "topic", "group" or "transactional id"
	name string // suffix after the service's name
	to   kadm.ACLOperation
}

// permissions are the ACLs that the README lists.
var permissions = []permission{
	{"topic", "", kadm.OpRead},
	{"topic", "-count", kadm.OpRead},
	{"topic", "-count", kadm.OpWrite},
	{"topic", "-count", kadm.OpDescribeConfigs},
	{"topic", "-discounts", kadm.OpWrite},
	{"topic", "-dead", kadm.OpWrite},
	{"group", "", kadm.OpRead},
	{"transactional id", "-snapshot-", kadm.OpWrite},
}

// allow grants permissions to a user, on the resources of the service with the same name.
func (s *secured) allow(user string, permissions ...permission) {
	for _, r := range permissions {
		acl := kadm.NewACLs().Allow("User:" + user).AllowHosts("*").Operations(r.to).ResourcePatternType(kadm.ACLPatternLiteral)
		switch r.on {
		case "topic":
			acl.Topics(user + r.name)
		case "group":
			acl.Groups(user + r.name)
		default:
			acl.TransactionalIDs(user + r.name).ResourcePatternType(kadm.ACLPatternPrefixed)
		}
		made, err := s.admin.CreateACLs(context.Background(), acl)
		require.NoError(s, err)
		for _, m := range made {
			require.NoError(s, m.Err)
		}
	}
}

// createTopics creates the topics of a service.
func (s *secured) createTopics(name string) {
	compact := "compact"
	for topic, configs := range map[string]map[string]*string{name: nil, name + "-count": {"cleanup.policy": &compact}, name + "-discounts": nil, name + "-dead": nil} {
		_, err := s.admin.CreateTopic(context.Background(), 2, -1, configs, topic)
		require.NoError(s, err)
	}
}

// order sends orders of one customer.
func (s *secured) order(name string, orders ...string) {
	for _, o := range orders {
		require.NoError(s, s.client.ProduceSync(context.Background(), &kgo.Record{Topic: name, Key: []byte("ann"), Value: []byte(o)}).FirstErr())
	}
}

// process is a running service.
type process struct {
	*subprocess.Process
	s   *secured
	at  string // HTTP address
	log faketest.Log
}

func (s *secured) run(name string) *process {
	free, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(s, err)
	p := &process{s: s, at: free.Addr().String()}
	free.Close()

	cmd := exec.Command(s.service)
	cmd.Env = append(os.Environ(), "NAME="+name, "LISTEN="+p.at, "KAFKA_BROKERS="+strings.Join(s.Secure(), ","), "KAFKA_CA="+s.ca,
		"KAFKA_USER="+name, "KAFKA_PASSWORD_FILE="+filepath.Join(s.dir, name+".password"), "QUERY_TOKEN_FILE="+filepath.Join(s.dir, name+".token"))
	cmd.Stderr = &p.log
	p.Process = subprocess.StartInTest(s, cmd)
	return p
}

// doctor returns the output of fencectl doctor, run as the service's user.
func (s *secured) doctor(name string) string {
	cmd := exec.Command(s.fencectl, "doctor", "--brokers", strings.Join(s.Secure(), ","), "--tls", "--tls-ca", s.ca, "--sasl", "scram-sha-512", "--sasl-user", name,
		"--sasl-password-file", filepath.Join(s.dir, name+".password"),
		"--group", name, "--input", name, "--snapshots", name+"-count", "--prefix", name, "--outputs", name+"-discounts", "--dead-letters", name+"-dead")
	out, err := cmd.CombinedOutput()
	s.Logf("doctor for %s: %v\n%s", name, err, out)
	return string(out)
}
