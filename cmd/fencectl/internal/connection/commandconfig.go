package connection

import (
	"cmp"
	"fmt"
	"os"
	"regexp"
	"strings"
)

// readCommandConfig fills in the settings that no flag has set from a Java client properties file.
// Unsupported properties are ignored.
//
// The file overrides the environment because it was chosen for this run. Otherwise a leftover
// variable could send a redrive to a different cluster.
func (c *Config) readCommandConfig(given map[string]bool) error {
	text, err := os.ReadFile(c.CommandConfig)
	if err != nil {
		return err
	}
	props := parseProperties(string(text))
	if servers := props["bootstrap.servers"]; servers != "" && !given["brokers"] {
		if err := c.SetBrokers(servers); err != nil {
			return fmt.Errorf("bootstrap.servers %q: %w", servers, err)
		}
	}
	protocol := strings.ToUpper(props["security.protocol"])
	switch protocol {
	case "", "PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL":
	default:
		return fmt.Errorf("security.protocol %q: must be PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL", protocol)
	}
	c.TLS = c.TLS || strings.HasSuffix(protocol, "SSL")
	if strings.HasPrefix(protocol, "SASL") && !given["sasl"] {
		if err := c.readSASL(props); err != nil {
			return err
		}
	}
	if !c.TLS {
		return nil
	}
	if algorithm, set := props["ssl.endpoint.identification.algorithm"]; set && algorithm == "" && c.ServerName == "" {
		return fmt.Errorf("ssl.endpoint.identification.algorithm is empty, but disabling host name verification is not supported; pass --tls-server-name with a name from the brokers' certificates")
	}
	for _, store := range []struct {
		name  string
		paths []*string
	}{{"truststore", []*string{&c.CAFile}}, {"keystore", []*string{&c.CertFile, &c.KeyFile}}} {
		file := props["ssl."+store.name+".location"]
		if file == "" || *store.paths[0] != "" {
			continue
		}
		if kind := props["ssl."+store.name+".type"]; !strings.EqualFold(kind, "PEM") {
			return fmt.Errorf("ssl.%s.location %q: JKS and PKCS12 are not supported; set ssl.%[1]s.type=PEM and use a PEM file. Convert JKS to PKCS12 with keytool -importkeystore, and PKCS12 to PEM with: openssl pkcs12 -nodes -in STORE.p12 -out STORE.pem", store.name, file)
		}
		for _, path := range store.paths {
			*path = file
		}
	}
	return nil
}

var (
	jaasUser     = regexp.MustCompile(`\busername\s*=\s*"((?:[^"\\]|\\.)*)"`)
	jaasPassword = regexp.MustCompile(`\bpassword\s*=\s*"((?:[^"\\]|\\.)*)"`)
	jaasEscape   = regexp.MustCompile(`\\(.)`)
)

// readSASL reads the SASL mechanism, and the user name and password in sasl.jaas.config.
func (c *Config) readSASL(props map[string]string) error {
	if err := c.SetMechanism(strings.ToLower(props["sasl.mechanism"])); err != nil {
		return fmt.Errorf("sasl.mechanism %q: %w", props["sasl.mechanism"], err)
	}
	jaasOption := func(pattern *regexp.Regexp) string {
		if match := pattern.FindStringSubmatch(props["sasl.jaas.config"]); match != nil {
			return jaasEscape.ReplaceAllString(match[1], "$1")
		}
		return ""
	}
	user, password := jaasOption(jaasUser), jaasOption(jaasPassword)
	if c.User = cmp.Or(c.User, user); c.User == user {
		c.Password = cmp.Or(password, c.Password)
	} else { // --sasl-user names a different user, so prefer the password from the environment
		c.Password = cmp.Or(c.Password, password)
	}
	return nil
}
