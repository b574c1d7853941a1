package connection

import (
	"regexp"
	"slices"
	"strings"
	"unicode"
)

// resolver combines the flags, the file and the environment. It collects errors and warnings in the file's report.
// It lives for one call of Config.Resolve. tls.go and sasl.go have its two main steps.
type resolver struct {
	*Config                    // has the flags and the environment; the resolver adds the file's settings, and the results
	*file                      // --command-config; has no entries without that flag
	givenFlags map[string]bool // the names of the flags on the command line, without dashes
}

func (r *resolver) resolve() {
	if !r.givenFlags["brokers"] {
		servers := r.get("bootstrap.servers", "metadata.broker.list")
		if err := r.SetBrokers(servers.value); err != nil && servers.isSet() {
			r.reject(servers, "%s: %v", servers.quoted(), err)
		}
	}

	protocol := r.get("security.protocol")
	name := strings.ToLower(protocol.value)
	if protocol.isPresent() && !slices.Contains([]string{"plaintext", "ssl", "sasl_plaintext", "sasl_ssl"}, name) {
		r.reject(protocol, "%s: must be PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL", protocol.quoted())
	}
	if len(r.errs) > 0 {
		return // the remaining settings would be misreported as unused
	}

	r.selectListener(append(slices.Clone(r.listeners), name))
	r.TLS = r.TLS || strings.HasSuffix(name, "ssl")
	fileHasSASL := strings.HasPrefix(name, "sasl")
	r.resolveTLS()
	r.resolveSASL(fileHasSASL)

	for _, listener := range r.listeners {
		lacksTLS := strings.HasSuffix(listener, "ssl") && !r.TLS
		lacksSASL := strings.HasPrefix(listener, "sasl") && !fileHasSASL && r.Mechanism == ""
		if lacksTLS || lacksSASL {
			r.errorf("a broker address starts with %s://, which does not enable TLS or SASL; set security.protocol, or pass --tls or --sasl", strings.ToUpper(listener))
			break
		}
	}
	r.reportUnused(protocol.isSet())
}

var (
	securityWord = regexp.MustCompile(`(^|\.)(ssl|tls|sasl|security|https)(\.|$)`)
	// clientKey matches the security keys of the Kafka client itself, as opposed to those with a prefix.
	clientKey = regexp.MustCompile(`^(enable\.)?(ssl|tls|sasl|security|https)(\.|$)`)
	// secureProtocol matches a value that belongs to security.protocol, or that has swallowed its line.
	secureProtocol = regexp.MustCompile(`(?i)(^|[=:\s])["']?(ssl|sasl_ssl|sasl_plaintext)["',;\s]*$|security\.protocol`)

	// harmlessKey matches the keys that change neither whom fencectl trusts nor how it authenticates: tuning, broker
	// settings, the settings of a store or a mechanism that is not in use, and those of a Schema Registry client.
	harmlessKey = regexp.MustCompile(`^(` + strings.Join([]string{
		`ssl\.(keymanager\.algorithm|secure\.random\.implementation|client\.auth|principal\.mapping\.rules|allow\.(dn|san)\.changes)`,
		`ssl\.(key|keystore|truststore)\.(password|type)`,
		`sasl\.login\.(refresh|retry|connect|read)\..*`,
		`sasl\.(kerberos\..*|enabled\.mechanisms|mechanism\.(inter\.broker|controller)\.protocol|server\..*)`,
		`sasl\.oauthbearer\.(jwks\..*|expected\..*|clock\.skew\.seconds|(scope|sub)\.claim\.name)`,
		`schema\.registry\..*`,
		`security\.inter\.broker\.protocol`,
	}, "|") + `)$`)
)

// normalizeKey undoes the differences in case, separators, quotes and invisible characters that make Kafka overlook a key.
func normalizeKey(key string) string {
	return strings.Map(func(r rune) rune {
		switch {
		case r == '_' || r == '-':
			return '.'
		case r == '"' || r == '\'' || r > unicode.MaxASCII || r <= ' ':
			return -1
		}
		return unicode.ToLower(r)
	}, key)
}

func isSecurityKey(key string) bool { return securityWord.MatchString(normalizeKey(key)) }

// reportUnused names each security setting that was not applied. It is a warning if the connection is certain to be
// as secure as the file asks for, and an error otherwise. hasProtocol tells whether security.protocol is set.
func (r *resolver) reportUnused(hasProtocol bool) {
	hasFailed := len(r.errs) > 0
	if r.path != "" && len(r.read) == 0 && !r.TLS { // such as the empty output of a failed command
		r.warnf("%s: the file has no setting that fencectl uses; connecting without TLS", r.path)
	}

	for _, e := range r.unread() {
		if !isSecurityKey(e.Key) {
			if !hasProtocol && !r.TLS && secureProtocol.MatchString(e.Value) {
				r.errorf("%s:%d: this line seems to set the protocol, but its key is not security.protocol; check the spelling, and any backslash at its end", r.path, e.Line)
			}
			continue
		}

		definedAt := r.definedAt(e)
		key := normalizeKey(e.Key)
		isSASL := strings.Contains(key, "sasl") || strings.HasPrefix(key, "https")
		isMisspelled := key != e.Key
		isEnabled := r.TLS
		if isSASL {
			isEnabled = r.Mechanism != ""
		}

		switch {
		case trim(e.Literal) == "": // the same as not set
		case harmlessKey.MatchString(e.Key):
			r.warnf("%s: not used", definedAt)
		case !isEnabled && !hasProtocol:
			r.errorf("%s: has no effect, because security.protocol is not set; set it to SSL, SASL_SSL, SASL_PLAINTEXT or PLAINTEXT", definedAt)
		case !clientKey.MatchString(key):
			r.warnf("%s: not used, because of its prefix", definedAt)
		case strings.HasPrefix(key, "security"), !isEnabled && isMisspelled:
			r.errorf("%s: not supported; check the spelling, or remove it", definedAt)
		case !isEnabled:
			r.warnf("%s: not used with this security.protocol", definedAt)
		case isSASL && r.givenFlags["sasl"]:
			r.warnf("%s: not used, because --sasl is given", definedAt)
		case hasFailed: // an earlier error may be the reason why the key was not read
		case isSASL:
			r.errorf("%s: not supported with the mechanism %s; check the spelling, or remove it", definedAt, r.Mechanism)
		default:
			r.errorf("%s: not supported; check the spelling, or remove it", definedAt)
		}
	}
}
