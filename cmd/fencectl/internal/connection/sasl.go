package connection

import (
	"cmp"
	"context"
	"crypto/tls"
	"maps"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/twmb/franz-go/pkg/sasl/aws"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/connection/properties"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/connection/token"
)

// Values of Config.Mechanism.
const (
	plainName    = "plain"
	scram256Name = "scram-sha-256"
	scram512Name = "scram-sha-512"
	oauthName    = "oauthbearer"
	mskIAMName   = "aws-msk-iam"
)

// resolveSASL builds the SASL mechanism. fileHasSASL tells whether security.protocol asks for one. --sasl replaces all
// SASL settings of the file.
func (r *resolver) resolveSASL(fileHasSASL bool) {
	switch {
	case r.givenFlags["sasl"] && r.Mechanism == "": // the flag's value was rejected
		return
	case r.Mechanism == mskIAMName:
		r.useMSKIAM()
	case r.Mechanism != "":
		r.usePassword("--sasl "+r.Mechanism+": --sasl-user is required", false)
	case fileHasSASL:
		r.readSASL()
	}
	takesPassword := r.Mechanism == plainName || r.Mechanism == scram256Name || r.Mechanism == scram512Name
	for _, name := range []string{"sasl-user", "sasl-password-file"} {
		if r.givenFlags[name] && !takesPassword {
			r.errorf("--%s requires --sasl plain, scram-sha-256 or scram-sha-512", name)
		}
	}
	switch {
	case r.TLS:
	case r.Mechanism == plainName:
		r.warnf("--sasl plain without --tls sends the password unencrypted")
	case r.Mechanism == oauthName, r.Mechanism == mskIAMName:
		r.warnf("%s without TLS sends the token unencrypted", r.Mechanism)
	}
}

func (r *resolver) readSASL() {
	const supported = "PLAIN, SCRAM-SHA-256, SCRAM-SHA-512, OAUTHBEARER or AWS_MSK_IAM"
	s := r.get("sasl.mechanism", "sasl.mechanisms")
	r.selectMechanism(s.value)
	r.Mechanism = strings.ReplaceAll(strings.ToLower(s.value), "_", "-")
	switch r.Mechanism {
	case plainName, scram256Name, scram512Name:
		r.readPassword()
	case oauthName:
		r.readOAuth()
	case mskIAMName:
		r.requireClass(r.get("sasl.client.callback.handler.class"), "IAMClientCallbackHandler")
		r.reportUnreadOptions(r.readLogin("IAMLoginModule"), "remove it, and "+exportAWSCredentials)
		r.useMSKIAM()
	case "":
		r.errorf("%s: sasl.mechanism is not set, and its default, GSSAPI (Kerberos), is not supported; use %s", r.path, supported)
	default:
		r.reject(s, "%s is not supported; use %s", s.quoted(), supported)
	}
}

func (r *resolver) readPassword() {
	earlierErrs := len(r.errs)
	l := r.readLogin("PlainLoginModule", "ScramLoginModule") // Kafka accepts either module for either mechanism
	user := r.firstSet(l.get("username"), r.get("sasl.username")).value
	password := r.firstSet(l.get("password"), r.get("sasl.password")).value
	isToken := r.Mechanism != plainName && r.boolean(l.get("tokenauth"))
	r.reportUnreadOptions(l, "remove it")
	if len(r.errs) > earlierErrs {
		return
	}
	if r.User = cmp.Or(r.User, user); r.User == user {
		r.Password = cmp.Or(password, r.Password)
	} else { // --sasl-user names a different user, so prefer the password from the environment
		r.Password = cmp.Or(r.Password, password)
	}
	r.usePassword(r.path+": no username in sasl.jaas.config or sasl.username, so --sasl-user is required", isToken)
}

// usePassword builds PLAIN or SCRAM. The password file overrides any other password. isToken marks the credentials as a
// delegation token.
func (r *resolver) usePassword(missingUserMessage string, isToken bool) {
	if r.User == "" {
		r.errorf("%s", missingUserMessage)
	}
	if r.PasswordFile != "" {
		password, err := readFile(r.PasswordFile)
		if err != nil {
			r.errorf("--sasl-password-file %q: %w", r.PasswordFile, err)
			return
		}
		r.Password = strings.TrimRight(string(password), "\r\n")
	}
	if r.Password == "" {
		r.errorf("--sasl %s: a password is required; use --sasl-password-file or set $%s", r.Mechanism, PasswordEnv)
	}
	switch auth := (scram.Auth{User: r.User, Pass: r.Password, IsToken: isToken}); r.Mechanism {
	case plainName:
		r.mechanism = plain.Auth{User: r.User, Pass: r.Password}.AsMechanism()
	case scram256Name:
		r.mechanism = auth.AsSha256Mechanism()
	case scram512Name:
		r.mechanism = auth.AsSha512Mechanism()
	}
}

const exportAWSCredentials = `set $AWS_ACCESS_KEY_ID and $AWS_SECRET_ACCESS_KEY, for example with: eval "$(aws configure export-credentials --format env)"`

// useMSKIAM takes the credentials from the environment only. It reads no profile and asks no metadata service.
func (r *resolver) useMSKIAM() {
	auth := aws.Auth{AccessKey: os.Getenv("AWS_ACCESS_KEY_ID"), SecretKey: os.Getenv("AWS_SECRET_ACCESS_KEY"), SessionToken: os.Getenv("AWS_SESSION_TOKEN")}
	if auth.AccessKey == "" || auth.SecretKey == "" {
		r.errorf("AWS_MSK_IAM takes credentials from the environment only; %s", exportAWSCredentials)
	}
	r.mechanism = auth.AsManagedStreamingIAMMechanism()
}

// readOAuth builds OAUTHBEARER from the settings of Kafka's Java client, of librdkafka or of Strimzi's OAuth client.
func (r *resolver) readOAuth() {
	r.requireClass(r.get("sasl.login.callback.handler.class"), "OAuthBearerLoginCallbackHandler", "JaasClientOauthLoginCallbackHandler", "OAuthBearerUnsecuredLoginCallbackHandler")
	r.requireClass(r.get("sasl.oauthbearer.jwt.retriever.class"), "DefaultJwtRetriever", "ClientCredentialsJwtRetriever", "FileJwtRetriever")
	r.requireOneOf(r.get("sasl.oauthbearer.method"), "oidc")
	r.requireOneOf(r.get("sasl.oauthbearer.grant.type"), "client_credentials")
	earlierErrs := len(r.errs)
	l := r.readLogin("OAuthBearerLoginModule")
	endpoint := r.firstSet(r.get("sasl.oauthbearer.token.endpoint.url"), l.get("oauth.token.endpoint.uri"))
	if len(r.errs) > earlierErrs {
		return
	}
	// The URL is never shown, because it can contain credentials.
	switch address, err := url.Parse(endpoint.value); {
	case !endpoint.isSet():
		r.token = r.unsecuredToken(l)
	case err == nil && address.Scheme == "file":
		r.token = r.fileToken(endpoint, cmp.Or(address.Path, address.Opaque))
	case err == nil && address.Host != "" && (address.Scheme == "https" || address.Scheme == "http"):
		if address.Scheme == "http" {
			r.warnf("%s: http sends the client secret unencrypted", endpoint.definedAt)
		}
		r.token = r.clientCredentials(l, endpoint, address)
	default:
		r.reject(endpoint, "must be an https, http or file URL")
	}
	extensions := r.extensions(l)
	if len(r.errs) == earlierErrs {
		r.reportUnreadOptions(l, "remove it")
	}
	source := r.token
	r.mechanism = oauth.Oauth(func(ctx context.Context) (oauth.Auth, error) {
		bearer, err := source(ctx)
		return oauth.Auth{Token: bearer, Extensions: extensions}, err
	})
}

func (f *file) clientCredentials(l *login, endpoint setting, address *url.URL) token.Source {
	// As in Kafka, a property overrides the JAAS option.
	lookup := func(property setting, options ...string) string {
		return cmp.Or(property.value, l.get(options...).value)
	}
	grant := token.ClientCredentials{
		Endpoint:     address,
		ClientID:     lookup(f.get("sasl.oauthbearer.client.credentials.client.id", "sasl.oauthbearer.client.id"), "clientId", "oauth.client.id"),
		ClientSecret: lookup(f.get("sasl.oauthbearer.client.credentials.client.secret", "sasl.oauthbearer.client.secret"), "clientSecret", "oauth.client.secret"),
		Scope:        lookup(f.get("sasl.oauthbearer.scope"), "scope", "oauth.scope"),
		Audience:     l.get("oauth.audience").value,
		URLEncode:    f.boolean(f.get("sasl.oauthbearer.header.urlencode")),
	}
	if grant.ClientID == "" || grant.ClientSecret == "" {
		f.reject(endpoint, "only the client credentials grant is supported; set clientId and clientSecret in sasl.jaas.config")
	}
	// As in Kafka, the brokers' truststore does not apply to the token endpoint.
	f.checkStoreType(l.get("ssl.truststore.type", "oauth.ssl.truststore.type"))
	store := pathOrInline{
		f.firstSet(l.get("ssl.truststore.location", "oauth.ssl.truststore.location"), f.get("https.ca.location")),
		f.firstSet(l.get("ssl.truststore.certificates", "oauth.ssl.truststore.certificates"), f.get("https.ca.pem")),
	}
	grant.TLS = &tls.Config{RootCAs: f.loadTruststore(store, l.get("ssl.truststore.password", "oauth.ssl.truststore.password").value)}
	return grant.Source()
}

// fileToken reads the token once, as Kafka does.
func (f *file) fileToken(endpoint setting, path string) token.Source {
	data, _ := f.load(pathOrInline{path: setting{endpoint.definedAt, path, endpoint.unexpanded}}) // load records the error
	return func(context.Context) (string, error) { return trim(string(data)), nil }
}

func (f *file) unsecuredToken(l *login) token.Source {
	claims := make(map[string]any)
	for name, value := range l.withPrefix("unsecuredLoginStringClaim_") {
		claims[name] = value
	}
	for name, value := range l.withPrefix("unsecuredLoginListClaim_") {
		_, size := utf8.DecodeRuneInString(value) // the first character is the separator
		claims[name] = strings.Split(value[size:], value[:size])
	}
	for name, value := range l.withPrefix("unsecuredLoginNumberClaim_") {
		number, err := strconv.ParseFloat(value, 64)
		if err != nil {
			f.errorf("%s: each unsecuredLoginNumberClaim option must be a number", l.definedAt)
		}
		claims[name] = number
	}
	if claims[cmp.Or(l.get("unsecuredLoginPrincipalClaimName").value, "sub")] == nil {
		f.errorf("%s: OAUTHBEARER requires sasl.oauthbearer.token.endpoint.url, or unsecuredLoginStringClaim_sub in sasl.jaas.config", f.path)
	}
	lifetime := l.get("unsecuredLoginLifetimeSeconds")
	seconds, err := strconv.ParseInt(cmp.Or(lifetime.value, "3600"), 10, 32)
	if err != nil {
		f.reject(lifetime, "must be a number of seconds")
	}
	return token.Unsecured(claims, time.Duration(seconds)*time.Second)
}

// extensions returns the SASL extensions, such as Confluent Cloud's logicalCluster and identityPoolId.
func (f *file) extensions(l *login) map[string]string {
	extensions := l.withPrefix("extension_")
	maps.Copy(extensions, l.withPrefix("unsecuredLoginExtension_"))
	maps.Copy(extensions, l.withPrefix("oauth.sasl.extension."))
	s := f.get("sasl.oauthbearer.extensions")
	for _, item := range properties.List(s.value) {
		name, value, ok := strings.Cut(item, "=")
		if !ok {
			f.reject(s, "must be a comma-separated list of NAME=VALUE")
			break
		}
		extensions[name] = value
	}
	return extensions
}
