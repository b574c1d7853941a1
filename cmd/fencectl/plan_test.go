package main

import (
	"bytes"
	"encoding/json"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/connection"
	"github.com/kafkafence/persistence/internal/definition"
)

func TestDoctorAcceptsThePlannedTopicsAndTheRequiredACLs(t *testing.T) {
	d, unlimited := shopFile(t)
	d.LinkRetention = time.Hour
	d.Bounded = false
	description, err := json.Marshal(d)
	require.NoError(t, err)
	file := writeFile(t, description)

	var out bytes.Buffer
	require.Equal(t, exitOK, run(t.Context(), []string{"plan", "--job-file", file}, &out, &out), out.String())
	require.NotContains(t, out.String(), "null")
	var plan definition.Plan
	require.NoError(t, json.Unmarshal(out.Bytes(), &plan))

	var acls []kfake.ACL
	patterns := map[bool]kmsg.ACLResourcePatternType{false: kmsg.ACLResourcePatternTypeLiteral, true: kmsg.ACLResourcePatternTypePrefixed}
	for _, acl := range plan.ACLs {
		resource, err := kmsg.ParseACLResourceType(acl.Resource)
		require.NoError(t, err)
		operation, err := kmsg.ParseACLOperation(acl.Operation)
		require.NoError(t, err)
		if !acl.Optional {
			acls = append(acls, kfake.ACL{Resource: resource, Name: acl.Name, Pattern: patterns[acl.Prefixed], Operation: operation, Allow: true})
		}
	}
	b := newFixture(t, kfake.SeedTopics(1, "results"), kfake.EnableSASL(), kfake.EnableACLs(),
		kfake.User("PLAIN", "job", "secret", acls...), kfake.Superuser("PLAIN", "admin", "secret"))
	for _, topic := range plan.Topics {
		require.NoError(t, b.cluster.CreateTopic(topic.Name, 1, topic.Required))
	}

	t.Setenv(connection.PasswordEnv, "secret")
	doctor := func(status int, user, file string) string {
		text, _ := b.call(status, "doctor", "--job-file", file, "--sasl", "plain", "--sasl-user", user, "-o", "json")
		return text
	}
	require.Contains(t, doctor(exitOK, "job", file), "ALTER is missing")
	require.Contains(t, doctor(exitOK, "admin", file), "retention.ms of shop.redrive")
	require.Contains(t, doctor(exitProblem, "admin", unlimited), "Config.LinkRetention")
}

func TestDoctorFindsATopicNameThatCollides(t *testing.T) {
	_, file := shopFile(t)
	b := newFixture(t, kfake.SeedTopics(1, "results", "shop_definition"))
	text, _ := b.call(exitProblem, "doctor", "--job-file", file)
	require.Contains(t, text, "FAIL  creating topics: the name of topic shop.definition collides")
}
