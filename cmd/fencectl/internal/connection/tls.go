package connection

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/connection/certstore"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/connection/properties"
)

func (r *resolver) resolveTLS() {
	for _, name := range []string{"tls-ca", "tls-cert", "tls-key", "tls-server-name"} {
		if r.givenFlags[name] && !r.TLS {
			r.errorf("--%s requires --tls", name)
		}
	}
	if r.givenFlags["tls-cert"] != r.givenFlags["tls-key"] {
		r.errorf("--tls-cert and --tls-key must be used together")
	} else if r.TLS {
		r.tlsConfig = &tls.Config{ServerName: r.ServerName, RootCAs: r.brokerAuthorities(), Certificates: r.identities()}
		r.checkVerification()
		r.restrictVersions(r.tlsConfig)
		r.restrictCipherSuites(r.tlsConfig)
	}
}

// checkVerification rejects the settings that turn off or change the verification of the brokers' certificates.
func (r *resolver) checkVerification() {
	switch s := r.get("ssl.endpoint.identification.algorithm"); strings.ToLower(s.value) {
	case "https":
	case "", "none":
		if s.isPresent() && r.ServerName == "" {
			r.reject(s, "disabling host name verification is not supported; pass --tls-server-name with a name from the brokers' certificates")
		}
	default:
		r.reject(s, "%s: must be https", s.quoted())
	}
	if s := r.get("enable.ssl.certificate.verification"); s.isSet() && !r.boolean(s) {
		r.reject(s, "disabling certificate verification is not supported; set ssl.ca.location to the brokers' CA certificate")
	}
	r.requireOneOf(r.get("ssl.trustmanager.algorithm"), "PKIX", "SunX509")
}

func (r *resolver) restrictVersions(config *tls.Config) {
	config.MinVersion, config.MaxVersion = tls.VersionTLS12, tls.VersionTLS13
	protocol := r.get("ssl.protocol")
	r.requireOneOf(protocol, "TLS", "TLSv1.2", "TLSv1.3")
	enabled := r.get("ssl.enabled.protocols")
	names := properties.List(enabled.value)
	has12, has13 := slices.Contains(names, "TLSv1.2"), slices.Contains(names, "TLSv1.3")
	switch {
	case enabled.isSet() && !has12 && !has13:
		r.reject(enabled, "%s: must include TLSv1.2 or TLSv1.3", enabled.quoted())
	case has13 && !has12:
		config.MinVersion = tls.VersionTLS13
	case has12 && !has13, strings.EqualFold(protocol.value, "TLSv1.2"):
		config.MaxVersion = tls.VersionTLS12
	}
}

func (r *resolver) restrictCipherSuites(config *tls.Config) {
	s := r.get("ssl.cipher.suites")
	if !s.isSet() {
		return
	}
	names := properties.List(s.value)
	var versions []uint16
	for _, suite := range tls.CipherSuites() {
		usable := slices.DeleteFunc(slices.Clone(suite.SupportedVersions), func(v uint16) bool { return v < config.MinVersion || v > config.MaxVersion })
		if len(usable) > 0 && slices.Contains(names, suite.Name) {
			config.CipherSuites = append(config.CipherSuites, suite.ID)
			versions = append(versions, usable...)
		}
	}
	if len(versions) == 0 {
		r.reject(s, "has no supported cipher suite for the enabled TLS versions; use IANA names, such as TLS_AES_256_GCM_SHA384")
		return
	}
	config.MinVersion, config.MaxVersion = slices.Min(versions), slices.Max(versions)
	// Go offers all TLS 1.3 suites regardless of CipherSuites.
	config.VerifyConnection = func(state tls.ConnectionState) error {
		if !slices.Contains(config.CipherSuites, state.CipherSuite) {
			return fmt.Errorf("the broker chose %s, which is not in ssl.cipher.suites; fencectl cannot limit the TLS 1.3 suites that it offers", tls.CipherSuiteName(state.CipherSuite))
		}
		return nil
	}
}

// pathOrInline is a store, certificate or key that is given either as a path or inline.
type pathOrInline struct{ path, inline setting }

func (s pathOrInline) isSet() bool { return s.path.isSet() || s.inline.isSet() }

// setting returns the setting to name in messages.
func (s pathOrInline) setting() setting {
	if s.path.isSet() {
		return s.path
	}
	return s.inline
}

// load returns the source's content. If it fails, it records an error.
func (f *file) load(s pathOrInline) (data []byte, ok bool) {
	switch {
	case s.path.isSet() && s.inline.isSet():
		f.reject(s.inline, "contradicts %s; remove one of them", s.path.definedAt)
		return nil, false
	case s.inline.isSet():
		return []byte(s.inline.value), true
	}
	data, err := readFile(s.path.value)
	if err != nil {
		f.reject(s.path, "%s: %v", s.path.quoted(), err)
	}
	return data, err == nil
}

// checkStoreType checks a store's declared type. The content decides how the store is read, as it does in Java for JKS and PKCS12.
func (f *file) checkStoreType(s setting) { f.requireOneOf(s, "JKS", "PKCS12", "PEM") }

func (f *file) warnOverridden(flag string, sources ...pathOrInline) {
	for _, s := range sources {
		if s.isSet() {
			f.warnf("%s: not used, because --%s is given", s.setting().definedAt, flag)
		}
	}
}

// brokerAuthorities returns the CA certificates for the brokers, or nil for the system's.
func (r *resolver) brokerAuthorities() *x509.CertPool {
	store := pathOrInline{r.get("ssl.truststore.location", "ssl.ca.location"), r.get("ssl.truststore.certificates", "ssl.ca.pem")}
	if r.CAFile != "" {
		r.warnOverridden("tls-ca", store)
		return r.loadTruststore(pathOrInline{path: flagSetting("tls-ca", r.CAFile)}, "")
	}
	r.checkStoreType(r.get("ssl.truststore.type"))
	return r.loadTruststore(store, r.get("ssl.truststore.password").value)
}

// loadTruststore loads a truststore. It returns nil, which means the system's CA certificates, if none is set.
func (f *file) loadTruststore(store pathOrInline, password string) *x509.CertPool {
	// In librdkafka, the path "probe" stands for the system's certificates.
	asksForSystem := store.path.value == "probe" && !store.inline.isSet()
	if !store.isSet() || asksForSystem {
		return nil
	}

	var data []byte
	if entries, err := os.ReadDir(store.path.value); err == nil && !store.inline.isSet() { // librdkafka accepts a directory
		for _, entry := range entries {
			content, _ := readFile(filepath.Join(store.path.value, entry.Name())) // skips subdirectories
			data = append(append(data, '\n'), content...)
		}
	} else if content, ok := f.load(store); ok {
		data = content
	} else {
		return nil
	}

	certificates, err := certstore.Trusted(data, password)
	if err != nil {
		f.rejectStore(store, err, "ssl.truststore.password")
	}
	pool := x509.NewCertPool()
	for _, c := range certificates {
		pool.AddCert(c)
	}
	return pool
}

// identities returns the client certificates for mTLS.
func (r *resolver) identities() []tls.Certificate {
	store := pathOrInline{path: r.get("ssl.keystore.location")}
	chain := pathOrInline{r.get("ssl.certificate.location"), r.get("ssl.keystore.certificate.chain", "ssl.certificate.pem")}
	key := pathOrInline{r.get("ssl.key.location"), r.get("ssl.keystore.key", "ssl.key.pem")}
	if r.CertFile != "" {
		r.warnOverridden("tls-cert", store, chain, key)
		return r.pemIdentity(pathOrInline{path: flagSetting("tls-cert", r.CertFile)}, pathOrInline{path: flagSetting("tls-key", r.KeyFile)})
	}
	r.checkStoreType(r.get("ssl.keystore.type"))
	switch {
	case store.isSet() && (chain.isSet() || key.isSet()):
		r.reject(store.path, "contradicts %s; remove one of them", cmp.Or(chain.setting().definedAt, key.setting().definedAt))
	case store.isSet():
		return r.storedIdentities(store)
	case chain.isSet() && key.isSet():
		return r.pemIdentity(chain, key)
	case chain.isSet():
		r.reject(chain.setting(), "the private key is missing; set ssl.keystore.key or ssl.key.location")
	case key.isSet():
		r.reject(key.setting(), "the certificate is missing; set ssl.keystore.certificate.chain or ssl.certificate.location")
	}
	return nil
}

func (f *file) storedIdentities(store pathOrInline) []tls.Certificate {
	data, ok := f.load(store)
	if !ok {
		return nil
	}
	identities, err := certstore.Identities(data, f.get("ssl.keystore.password").value, f.get("ssl.key.password").value)
	if err != nil {
		f.rejectStore(store, err, "ssl.keystore.password")
	}
	return identities
}

func (f *file) pemIdentity(chain, key pathOrInline) []tls.Certificate {
	chainPEM, hasChain := f.load(chain)
	keyPEM, hasKey := f.load(key)
	if !hasChain || !hasKey {
		return nil
	}
	identity, err := certstore.PEMIdentity(chainPEM, keyPEM, f.get("ssl.key.password").value)
	switch {
	case errors.Is(err, certstore.ErrKeyPassword):
		f.rejectStore(key, err, "")
	case err != nil:
		f.reject(chain.setting(), "with %s: %v", key.setting().definedAt, err)
	}
	return []tls.Certificate{identity}
}

// rejectStore records an error from package certstore. passwordKey is the key of the store's password.
func (f *file) rejectStore(s pathOrInline, err error, passwordKey string) {
	message := err.Error()
	switch {
	case errors.Is(err, certstore.ErrStorePassword):
		message += "; check " + passwordKey
	case errors.Is(err, certstore.ErrKeyPassword):
		message += "; check ssl.key.password"
	}
	if s.path.isSet() {
		message = s.path.quoted() + ": " + message
	}
	f.reject(s.setting(), "%s", message)
}
