package pgtest

import _ "github.com/kafkafence/persistence/postgres"
