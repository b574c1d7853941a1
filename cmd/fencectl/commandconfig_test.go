package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/connection"
)

func TestTheFileOfKafkasToolsSaysHowToConnect(t *testing.T) {
	read := func(text string, args ...string) (*settings, error) {
		file := filepath.Join(t.TempDir(), "client.properties")
		require.NoError(t, os.WriteFile(file, []byte(text), 0o600))
		c, _ := findCommand("lag")
		return parse(c, append([]string{"--group", "g", "--input", "i", "--snapshots", "s", "--command-config", file}, args...))
	}
	t.Setenv(connection.BrokersEnv, "")
	const login = `# as the manual of Kafka has it
bootstrap.servers = a:1,b:2
security.protocol=SASL_SSL
sasl.mechanism: SCRAM-SHA-512
sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \
    username="admin" \
    password="a \\"b\\" c";
ssl.truststore.type=PEM
ssl.truststore.location=/etc/ca.pem
retries=5
`
	s, err := read(login)
	require.NoError(t, err)
	require.Equal(t, []string{"a:1", "b:2"}, s.conn.Brokers)
	require.Equal(t, "scram-sha-512 admin a \"b\" c /etc/ca.pem", s.conn.Mechanism+" "+s.conn.User+" "+s.conn.Password+" "+s.conn.CAFile)
	require.True(t, s.conn.TLS)

	s, err = read(login, "--brokers", "c:3", "--sasl-user", "other", "--tls-ca", "mine.pem")
	require.NoError(t, err)
	require.Equal(t, []string{"c:3"}, s.conn.Brokers, "an option counts more")
	require.Equal(t, "other mine.pem", s.conn.User+" "+s.conn.CAFile)

	t.Setenv(connection.BrokersEnv, "other:1")
	t.Setenv(connection.PasswordEnv, "other's")
	s, err = read(login)
	require.NoError(t, err)
	require.Equal(t, []string{"a:1", "b:2"}, s.conn.Brokers, "the environment counts less")
	require.Equal(t, `admin a "b" c`, s.conn.User+" "+s.conn.Password)
	s, err = read(login, "--sasl-user", "other")
	require.NoError(t, err)
	require.Equal(t, "other's", s.conn.Password, "the file's belongs to its own user")
	s, err = read("security.protocol=SSL")
	require.NoError(t, err)
	require.Equal(t, []string{"other:1"}, s.conn.Brokers, "the file names none")
	t.Setenv(connection.PasswordEnv, "")

	for text, why := range map[string]string{
		"security.protocol=TLS":                                         "must be PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL",
		"security.protocol=SASL_PLAINTEXT\nsasl.mechanism=GSSAPI":       `sasl.mechanism "GSSAPI"`,
		"security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN":        "--sasl-user is required",
		"security.protocol=SSL\nssl.truststore.location=ca.jks":         "JKS and PKCS12 are not supported",
		"security.protocol=SSL\nssl.endpoint.identification.algorithm=": "--tls-server-name",
	} {
		_, err := read(text)
		require.ErrorContains(t, err, why, text)
	}
	s, err = read("security.protocol=SSL\nssl.endpoint.identification.algorithm=", "--tls-server-name", "kafka")
	require.NoError(t, err, "as the error says")
	require.Equal(t, "kafka", s.conn.ServerName)
}
