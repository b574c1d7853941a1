package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTheFileOfKafkasToolsSaysHowToConnect(t *testing.T) {
	read := func(text string, args ...string) (*settings, error) {
		file := filepath.Join(t.TempDir(), "client.properties")
		require.NoError(t, os.WriteFile(file, []byte(text), 0o600))
		c, _ := findCommand("lag")
		return parse(c, append([]string{"--group", "g", "--input", "i", "--snapshots", "s", "--command-config", file}, args...))
	}
	t.Setenv(brokersVariable, "")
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
	require.Equal(t, []string{"a:1", "b:2"}, s.brokers)
	require.Equal(t, "scram-sha-512 admin a \"b\" c /etc/ca.pem", s.sasl+" "+s.saslUser+" "+s.saslPassword+" "+s.tlsCA)
	require.True(t, s.tls)

	s, err = read(login, "--brokers", "c:3", "--sasl-user", "other", "--tls-ca", "mine.pem")
	require.NoError(t, err)
	require.Equal(t, []string{"c:3"}, s.brokers, "an option counts more")
	require.Equal(t, "other mine.pem", s.saslUser+" "+s.tlsCA)

	t.Setenv(brokersVariable, "other:1")
	t.Setenv(passwordVariable, "other's")
	s, err = read(login)
	require.NoError(t, err)
	require.Equal(t, []string{"a:1", "b:2"}, s.brokers, "the environment counts less")
	require.Equal(t, `admin a "b" c`, s.saslUser+" "+s.saslPassword)
	s, err = read(login, "--sasl-user", "other")
	require.NoError(t, err)
	require.Equal(t, "other's", s.saslPassword, "the file's belongs to its own user")
	s, err = read("security.protocol=SSL")
	require.NoError(t, err)
	require.Equal(t, []string{"other:1"}, s.brokers, "the file names none")
	t.Setenv(passwordVariable, "")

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
	require.Equal(t, "kafka", s.tlsServerName)
}

// Lines end and go on as in Java.
func TestPropertiesGoOnInTheNextLine(t *testing.T) {
	for text, want := range map[string]map[string]string{
		"# C:\\kafka\\\nsecurity.protocol=SSL": {"security.protocol": "SSL"},
		"  ! off: \\\r\na=b":                   {"a": "b"},
		"a=b\\\n  #c\nd=e":                     {"a": "b#c", "d": "e"},
		"a=b\\\n\nc=d":                         {"a": "b", "c": "d"},
		"a=C:\\\\kafka\\\\\nb=c":               {"a": `C:\kafka\`, "b": "c"},
		"a=b\\\\\\\nc":                         {"a": `b\c`},
		"a=b\\":                                {"a": "b"},
	} {
		require.Equal(t, want, parseProperties(text), "%q", text)
	}
}

func FuzzProperties(f *testing.F) {
	f.Add("a=b\nc : d\\\n  e\n#f\n\\")
	f.Fuzz(func(t *testing.T, text string) {
		for key := range parseProperties(text) {
			require.NotContains(t, key, "\n")
		}
	})
}
