package connection

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const alice = withPlain + `username="alice" password="hunter2";` + "\n"

func TestMistakesNeverTurnOffTLS(t *testing.T) {
	inTempDir(t)
	for _, text := range []string{
		"Security.Protocol=SSL", "security_protocol=SSL", "KAFKA_SECURITY_PROTOCOL=SSL", "export KAFKA_SECURITY_PROTOCOL=SSL",
		"secuirty.protocol=SASL_SSL", "consumer.security.protocol=SSL", `"security.protocol": "SSL",`, "security:\n  protocol: ssl",
		"security.protocol\u00a0=SSL", "\u200bsecurity.protocol=SSL", "security.protocol=", "security.protocol=TLS",
		"security.protocol=SSL # comment", `security.protocol="SSL"`, "security.protocol=${env:BROKERS_PROTOCOL}", "security.protocol=${BROKERS_PROTOCOL}",
		"client.id=a\\\nsecurity.protocol=SSL", "bootstrap.servers=a:1\\\nsecurity.protocol=SSL",
		"s\x00e\x00c\x00", trustPEM, "sasl.mechanism=PLAIN",
	} {
		_, err := resolve(t, text, nil)
		require.Error(t, err, text)
		_, err = resolve(t, text, nil, "brokers")
		require.Error(t, err, text)
	}
	_, err := resolve(t, "bootstrap.servers=SASL_SSL://a:1", nil)
	require.ErrorContains(t, err, "starts with SASL_SSL://")
}

func TestErrorsNameTheSetting(t *testing.T) {
	inTempDir(t)
	for text, want := range map[string]string{
		withSASL:                              "its default, GSSAPI (Kerberos), is not supported",
		withSASL + "sasl.mechanism=GSSAPI":    `client.properties:4: sasl.mechanism: "GSSAPI" is not supported`,
		withSASL + "sasl.mechanism=PLAIN":     "--sasl-user is required",
		alice + "sasl.password=hunter2b":      "sasl.password: contradicts client.properties:5: sasl.jaas.config: password",
		alice + "sasl.login.class=a.B":        "sasl.login.class: not supported",
		alice + "security.providers=a.B":      "security.providers: not supported",
		alice + "ssl.crl.location=crl.pem":    "ssl.crl.location: not supported",
		alice + "ssl.truststore.locaton=a":    "ssl.truststore.locaton: not supported",
		alice + "ssl.keystore.type=PKCS11":    `ssl.keystore.type: "PKCS11" is not supported`,
		alice + "ssl.enabled.protocols=TLSv1": "must include TLSv1.2 or TLSv1.3",
		alice + "ssl.cipher.suites=HIGH":      "use IANA names",

		withTLS + "ssl.endpoint.identification.algorithm=":                           "--tls-server-name",
		withTLS + "enable.ssl.certificate.verification=false":                        "disabling certificate verification",
		withTLS + "ssl.truststore.certificates=x":                                    "contradicts",
		withTLS + `ssl.keystore.location=C:\users\a.jks`:                             `write a backslash as \\`,
		withTLS + "ssl.keystore.location=missing.jks":                                `ssl.keystore.location: "missing.jks": no such file`,
		withTLS + "ssl.keystore.location=client.p12\nssl.keystore.password=hunter2b": "check ssl.keystore.password",
		withTLS + "ssl.keystore.location=client.jks\nssl.keystore.password=hunter2":  "check ssl.key.password",
		withTLS + "ssl.keystore.location=ca.jks":                                     "no private key",
		withTLS + "ssl.certificate.location=client.crt":                              "the private key is missing",
		withTLS + "ssl.keystore.key=hunter2":                                         "the certificate is missing",

		withSASL + "sasl.mechanism=PLAIN\nsasl.jaas.config=a.Custom required;": `"a.Custom" is not supported`,
		withPlain + `username=a password="hunter2" tokenauth=true;`:            `the option "tokenauth" is not supported`,
		withPlain + `username=a password="${env:NO_SUCH_VARIABLE}";`:           `"NO_SUCH_VARIABLE" is not set`,
		withPlain + `username=a password="a"hunter2="b";`:                      "correct the quotes",
		withPlain + `username=a password=a hunter2=b;`:                         "correct the quotes",
		withPlain + `username=a password="hunter2;`:                            "a quote is not closed",
		withIAM + ";":                    "$AWS_ACCESS_KEY_ID",
		withIAM + ` awsProfileName="a";`: `the option "awsProfileName" is not supported`,
		withOAuth:                        "requires sasl.oauthbearer.token.endpoint.url",
		withOAuth + "sasl.login.callback.handler.class=a.Custom":                  `"a.Custom" is not supported`,
		withOAuth + "sasl.oauthbearer.token.endpoint.url=a:hunter2@127.0.0.1":     "must be an https, http or file URL",
		withOAuth + "sasl.oauthbearer.token.endpoint.url=https://127.0.0.1/token": "set clientId and clientSecret",
	} {
		_, err := resolve(t, text, nil)
		require.ErrorContains(t, err, want, text)
	}
}

// A missing or a stray backslash moves a secret into a key or into another value. resolve checks for leaks.
func TestBrokenContinuationsRevealNoSecret(t *testing.T) {
	inTempDir(t)
	for _, separator := range []string{"=", ": ", " "} {
		for key := range strings.FieldsSeq(`bootstrap.servers security.protocol sasl.mechanism ssl.truststore.location ssl.keystore.type
			ssl.keystore.location ssl.protocol ssl.enabled.protocols ssl.cipher.suites ssl.endpoint.identification.algorithm`) {
			_, err := resolve(t, alice+key+"=a\\\nssl.key.password"+separator+secret, nil)
			require.ErrorContains(t, err, key)
		}
	}
	_, err := resolve(t, withPlain+"username=\"alice\"\npassword=\"hunter2\";\nhunter2", nil)
	require.ErrorContains(t, err, "a password is required")
}

func TestWarningsNameUnusedSettings(t *testing.T) {
	inTempDir(t)
	for text, want := range map[string]string{
		"security.protocol=PLAINTEXT\nssl.keystore.location=a": "client.properties:2: ssl.keystore.location: not used with this security.protocol",
		"":                               "connecting without TLS",
		withTLS + "sasl.mechanism=PLAIN": "sasl.mechanism: not used with this security.protocol",
		"security.protocol=SSL\nsecurity.protocol=PLAINTEXT":     "security.protocol: overrides line 1",
		alice + "sasl.login.refresh.buffer.seconds=1":            "sasl.login.refresh.buffer.seconds: not used",
		alice + "producer.sasl.mechanism=GSSAPI":                 "because of its prefix",
		alice + "listener.name.a.ssl.truststore.location=absent": "because of its prefix",
		"schema.registry.ssl.truststore.location=a":              "not used",
		withPlain + `username=a password="${hunter2}";`:          "taken literally",
		withPlain + `username=a password="hunter2ä";`:            "read as UTF-8",
		alice + "security.protocol=SASL_PLAINTEXT":               "sends the password unencrypted",
	} {
		c, err := resolve(t, text, nil)
		require.NoError(t, err, text)
		require.Contains(t, strings.Join(c.Warnings, "\n"), want)
	}
}

func TestTheBrokerAddressSelectsAListener(t *testing.T) {
	inTempDir(t)
	text := withSASL + "sasl.mechanism=PLAIN\n"
	for _, name := range []string{"sasl_ssl", "external"} {
		text += "listener.name." + name + ".plain." + plainModule + "username=" + name + " password=hunter2;\n"
	}
	for servers, want := range map[string]string{"a:1 , b:2,": "sasl_ssl", "EXTERNAL://a:1,EXTERNAL://b:2": "external"} {
		c, err := resolve(t, text+"bootstrap.servers="+servers, nil)
		require.NoError(t, err)
		require.Equal(t, want, c.User)
		require.Equal(t, []string{"a:1", "b:2"}, c.Brokers)
	}
}

func TestFlagsReplaceTheFilesSettings(t *testing.T) {
	inTempDir(t)
	c, err := resolve(t, "security.protocol=SASL_SSL\nssl.truststore.location=absent\nssl.keystore.location=absent\nsasl.mechanism=GSSAPI\nssl.key.password=hunter2", func(c *Config) {
		c.CAFile, c.CertFile, c.KeyFile = "ca.pem", "client.crt", "client.key"
		c.Mechanism, c.User, c.PasswordFile = "plain", "alice", "password"
	}, "tls-ca", "tls-cert", "tls-key", "sasl", "sasl-user", "sasl-password-file")
	require.NoError(t, err)
	require.Equal(t, []string{
		"client.properties:2: ssl.truststore.location: not used, because --tls-ca is given",
		"client.properties:3: ssl.keystore.location: not used, because --tls-cert is given",
		"client.properties:4: sasl.mechanism: not used, because --sasl is given",
	}, c.Warnings)
	require.Equal(t, client.Cert, c.tlsConfig.Certificates[0].Leaf)
}

func TestTheErrorForAValueInQuotesNamesThem(t *testing.T) {
	t.Chdir(t.TempDir())
	_, err := resolve(t, `security.protocol="SASL_SSL"`, nil)
	require.ErrorContains(t, err, `security.protocol: "SASL_SSL" in quotes (remove them`)
}
