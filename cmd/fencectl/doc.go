// Command fencectl inspects and repairs the data that the persistence library stores in Kafka. It
// checks a cluster's configuration, shows consumer lag, partition owners and open transactions, and
// reads snapshots. Run "fencectl help" for usage.
//
// Only five subcommands write to the cluster: redrive replays dead letters, repartition moves state after
// partitions were added, copy-state moves state to another input or cluster, reset-time resets a job's event
// time, and resolve completes hanging transactions. The others join no consumer group and are read-only,
// except that doctor --probe opens transactions and aborts them.
//
// Results go to standard output, as text or JSON, and diagnostics to standard error.
//
// To use a command that does not accept a whole job, point it at one of the job's steps. A
// step that reads links (the topics between steps) stores no source offsets with its keys, and repartition
// refuses to move the step's state. When checking a job's ledgers, which record the events that a step has
// processed, doctor reads only the end of each state topic, whereas verify reads the whole topic.
//
// # Connecting
//
// The flag --command-config reads the properties file of a Java or librdkafka client. The flag --sasl
// replaces all SASL settings of that file, and no flag turns off TLS. OAuth and MSK IAM are tested only
// against mocks.
//
// # TLS
//
// The following settings are supported. Java's names come first. Where librdkafka uses different names, they
// follow the semicolon.
//
//   - CA certificates: ssl.truststore.location, .password, .type and .certificates; ssl.ca.location and ssl.ca.pem. The default is the system's.
//   - A keystore for mTLS: ssl.keystore.location, .password and .type.
//   - PEM for mTLS: ssl.keystore.certificate.chain and ssl.keystore.key; ssl.certificate.location and ssl.key.location, or .pem for inline text.
//   - The password of the private key: ssl.key.password.
//   - TLS 1.2 or 1.3: ssl.protocol, ssl.enabled.protocols and ssl.cipher.suites. OpenSSL's cipher names are not supported.
//
// The format of a keystore or truststore is detected from its content. Relative paths are resolved against
// the working directory. A PKCS12 keystore must contain one key, protected by the same password as the store.
// If the same file also serves as the truststore, all its certificates are trusted. A PEM key can be
// encrypted with PBES2, PBE-SHA1-3DES or OpenSSL's traditional format.
//
// # SASL
//
// PLAIN and SCRAM take the options username and password in sasl.jaas.config, with tokenauth=true for a
// delegation token. They also take sasl.username and sasl.password.
//
// OAUTHBEARER takes client credentials, a token in a file: URL, or unsecuredLoginStringClaim_sub for development:
//
//	security.protocol=SASL_SSL
//	sasl.mechanism=OAUTHBEARER
//	sasl.oauthbearer.token.endpoint.url=https://login.example.com/token
//	sasl.jaas.config=org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required \
//	  clientId="orders" clientSecret="${env:CLIENT_SECRET}" scope="kafka" extension_logicalCluster="lkc-1";
//
// The sasl.oauthbearer.* keys of Kafka and librdkafka for the client ID, secret, scope and extensions work
// too, as do Strimzi's oauth.* options for them. The brokers' truststore does not apply to the token
// endpoint. For a private CA, add the option ssl.truststore.location to sasl.jaas.config, or set
// https.ca.location. Redirects are not followed.
//
// AWS_MSK_IAM reads no AWS profile, assumes no role and asks no metadata service. Export the credentials
// first, and set AWS_REGION if the brokers' host names do not contain the region:
//
//	eval "$(aws configure export-credentials --format env)"
//	fencectl keys --snapshots orders-state --brokers HOST:9098 --tls --sasl aws-msk-iam
//
// # The syntax of the file
//
// The syntax is Java's, with these differences:
//
//   - Values are trimmed. Backslashes are literal in librdkafka's own keys for credentials and paths, such as sasl.password.
//   - A byte order mark selects UTF-8 or UTF-16. Without one, the file is UTF-8 if it is valid as such, and otherwise ISO 8859-1.
//   - ${env:NAME} needs no entry in config.providers, and ${NAME} works if the variable is set.
//   - listener.name.NAME.KEY and listener.name.NAME.MECHANISM.KEY supply a KEY that is absent. Among several listeners, the one in a
//     broker address (NAME://HOST:PORT) is used, or else the one named like security.protocol.
//
// # Brokers that do not respond
//
// Every command contacts all seed brokers concurrently. Once the first seed has responded, the others have
// one more second to respond before they are dropped.
//
// The doctor command gives each broker a sixth of --timeout to respond, but at least 5 seconds. It waits the
// same time for a missing coordinator, because a new cluster creates its coordinators on first use. Without
// the DescribeConfigs permission on a topic, doctor cannot read min.insync.replicas, so missing replicas
// cause only a warning. With the Describe permission on __consumer_offsets and __transaction_state, doctor
// also checks the service's partitions of these two topics.
package main
