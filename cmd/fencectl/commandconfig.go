package main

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
func (s *settings) readCommandConfig(given map[string]bool) error {
	text, err := os.ReadFile(s.commandConfig)
	if err != nil {
		return err
	}
	props := parseProperties(string(text))
	if servers := props["bootstrap.servers"]; servers != "" && !given["brokers"] {
		if err := setBrokers(s, servers); err != nil {
			return fmt.Errorf("bootstrap.servers %q: %w", servers, err)
		}
	}
	protocol := strings.ToUpper(props["security.protocol"])
	switch protocol {
	case "", "PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL":
	default:
		return fmt.Errorf("security.protocol %q: must be PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL", protocol)
	}
	s.tls = s.tls || strings.HasSuffix(protocol, "SSL")
	if strings.HasPrefix(protocol, "SASL") && !given["sasl"] {
		if err := s.readSASL(props); err != nil {
			return err
		}
	}
	if !s.tls {
		return nil
	}
	if algorithm, set := props["ssl.endpoint.identification.algorithm"]; set && algorithm == "" && s.tlsServerName == "" {
		return fmt.Errorf("ssl.endpoint.identification.algorithm is empty, but disabling host name verification is not supported; pass --tls-server-name with a name from the brokers' certificates")
	}
	for _, store := range []struct {
		name string
		path []*string
	}{{"truststore", []*string{&s.tlsCA}}, {"keystore", []*string{&s.tlsCert, &s.tlsKey}}} {
		file := props["ssl."+store.name+".location"]
		if file == "" || *store.path[0] != "" {
			continue
		}
		if kind := props["ssl."+store.name+".type"]; !strings.EqualFold(kind, "PEM") {
			return fmt.Errorf("ssl.%s.location %q: JKS and PKCS12 are not supported; set ssl.%[1]s.type=PEM and use a PEM file. Convert JKS to PKCS12 with keytool -importkeystore, and PKCS12 to PEM with: openssl pkcs12 -nodes -in STORE.p12 -out STORE.pem", store.name, file)
		}
		for _, path := range store.path {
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
func (s *settings) readSASL(props map[string]string) error {
	if err := setSASL(s, strings.ToLower(props["sasl.mechanism"])); err != nil {
		return fmt.Errorf("sasl.mechanism %q: %w", props["sasl.mechanism"], err)
	}
	jaasOption := func(pattern *regexp.Regexp) string {
		if match := pattern.FindStringSubmatch(props["sasl.jaas.config"]); match != nil {
			return jaasEscape.ReplaceAllString(match[1], "$1")
		}
		return ""
	}
	user, password := jaasOption(jaasUser), jaasOption(jaasPassword)
	if s.saslUser = cmp.Or(s.saslUser, user); s.saslUser == user {
		s.saslPassword = cmp.Or(password, s.saslPassword)
	} else { // --sasl-user names a different user, so prefer the password from the environment
		s.saslPassword = cmp.Or(s.saslPassword, password)
	}
	return nil
}

// parseProperties parses the Java properties format, in which =, : or whitespace separates a key
// from its value. It decodes only the common escapes, and only in values.
func parseProperties(text string) map[string]string {
	props := make(map[string]string)
	for _, line := range propertyLines(text) {
		end := strings.IndexAny(line, "=: \t")
		if end < 0 {
			end = len(line)
		}
		value := strings.TrimLeft(line[end:], " \t")
		if value != "" && strings.ContainsRune("=:", rune(value[0])) {
			value = strings.TrimLeft(value[1:], " \t")
		}
		props[line[:end]] = strings.NewReplacer(`\\`, `\`, `\:`, ":", `\=`, "=", `\#`, "#", `\!`, "!", `\ `, " ", `\t`, "\t", `\n`, "\n").Replace(value)
	}
	return props
}

var lineEnd = regexp.MustCompile(`\r\n?|\n`)

// propertyLines returns the logical lines of a properties file, without comments and blank lines. A
// line that ends in an unescaped backslash continues on the next line. As in Java, a comment cannot
// be continued, and a continuation line is never a comment.
func propertyLines(text string) (lines []string) {
	current := ""
	for _, line := range lineEnd.Split(text+"\n", -1) { // the added newline terminates a trailing continuation
		line = strings.TrimLeft(line, " \t\f")
		if current == "" && (line == "" || strings.ContainsRune("#!", rune(line[0]))) {
			continue
		}
		current += line
		if backslashes := len(line) - len(strings.TrimRight(line, `\`)); backslashes%2 == 1 {
			current = strings.TrimSuffix(current, `\`)
			continue
		}
		lines = append(lines, current)
		current = ""
	}
	return lines
}
