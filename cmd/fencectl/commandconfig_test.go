package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/connection"
)

func TestCommandConfigSetsTheConnection(t *testing.T) {
	read := func(text string, args ...string) (*settings, error) {
		file := filepath.Join(t.TempDir(), "client.properties")
		require.NoError(t, os.WriteFile(file, []byte(text), 0o600))
		c, _ := findCommand("lag")
		return parse(c, append([]string{"--group", "g", "--input", "i", "--snapshots", "s", "--command-config", file}, args...))
	}
	t.Setenv(connection.BrokersEnv, "")
	_, authority := newCertificate(t)
	t.Chdir(t.TempDir())
	for _, name := range []string{"ca.pem", "mine.pem"} {
		require.NoError(t, os.WriteFile(name, authority, 0o600))
	}
	const login = `# as in Kafka's documentation
bootstrap.servers = a:1,b:2
security.protocol=SASL_SSL
sasl.mechanism: SCRAM-SHA-512
sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \
    username="admin" \
    password="a \\"b\\" c";
ssl.truststore.type=PEM
ssl.truststore.location=ca.pem
retries=5
`
	s, err := read(login)
	require.NoError(t, err)
	require.Equal(t, []string{"a:1", "b:2"}, s.conn.Brokers)
	require.Equal(t, "scram-sha-512 admin a \"b\" c", s.conn.Mechanism+" "+s.conn.User+" "+s.conn.Password)
	require.True(t, s.conn.TLS)

	s, err = read(login, "--brokers", "c:3", "--sasl-user", "other", "--tls-ca", "mine.pem")
	require.NoError(t, err)
	require.Equal(t, []string{"c:3"}, s.conn.Brokers, "a flag overrides the file")
	require.Equal(t, "other mine.pem", s.conn.User+" "+s.conn.CAFile)

	t.Setenv(connection.BrokersEnv, "other:1")
	t.Setenv(connection.PasswordEnv, "other's")
	s, err = read(login)
	require.NoError(t, err)
	require.Equal(t, []string{"a:1", "b:2"}, s.conn.Brokers, "the file overrides the environment")
	require.Equal(t, `admin a "b" c`, s.conn.User+" "+s.conn.Password)
	s, err = read(login, "--sasl-user", "other")
	require.NoError(t, err)
	require.Equal(t, "other's", s.conn.Password, "the file's password applies only to the file's user")
	s, err = read("security.protocol=SSL")
	require.NoError(t, err)
	require.Equal(t, []string{"other:1"}, s.conn.Brokers, "the file has no brokers")
	t.Setenv(connection.PasswordEnv, "")

	s, err = read("security.protocol=SSL\nssl.endpoint.identification.algorithm=", "--tls-server-name", "kafka")
	require.NoError(t, err)
	require.Equal(t, "kafka", s.conn.ServerName)
}

func TestWarningsArePrinted(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "client.properties")
	require.NoError(t, os.WriteFile(file, []byte("security.protocol=PLAINTEXT\nsasl.mechanism=PLAIN"), 0o600))
	_, note := newFixture(t).call(exitOK, "keys", "--snapshots", "state", "--command-config", file)
	require.Contains(t, note, "fencectl: warning: "+file+":2: sasl.mechanism: not used")
}
