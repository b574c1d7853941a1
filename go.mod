module github.com/kafkafence/persistence

go 1.26.0

// Whoever raises franz-go reads its changelog since the version that stood here, for what
// touches this library: the group's callbacks, fetches, transactions, new options.
require (
	github.com/stretchr/testify v1.12.1
	github.com/twmb/franz-go v1.22.5
	github.com/twmb/franz-go/pkg/kadm v1.20.1
	github.com/twmb/franz-go/pkg/kfake v0.0.0-20260918054303-01f206a7e32c
	github.com/twmb/franz-go/pkg/kmsg v1.15.3
	go.uber.org/goleak v1.3.0
)

// Only cmd/fencectl imports these. Programs that use the library do not link them.
require (
	github.com/pavlo-v-chernykh/keystore-go/v4 v4.6.0
	github.com/youmark/pkcs8 v0.0.0-20240726163527-a2c0da244d78
	golang.org/x/oauth2 v0.38.0
	software.sslmate.com/src/go-pkcs12 v0.8.0
)

require (
	github.com/klauspost/compress v1.20.5 // indirect
	github.com/pierrec/lz4/v4 v4.1.34 // indirect
	go.yaml.in/yaml/v3 v3.0.6 // indirect
	golang.org/x/crypto v0.58.0 // indirect
)
