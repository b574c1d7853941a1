package main

import (
	"context"
	"encoding/json"
)

var planCommand = command{
	name:    "plan",
	summary: "print a job's topics and ACLs as JSON, without a cluster",
	description: `Prints the topics and ACLs that you must create before the first start of a job that is
not allowed to create its own topics. The output is always one JSON object with two
lists.

"topics" has the internal topics, with their required and recommended settings.
If "partitions" is 0, use the highest count among the topics in "partitions_like".
All topics of one "step" need the same count. Only redrive needs the optional topics.
If "replication" is -1, the settings assume three replicas. Set Config.Replication if
your topics have fewer.

"acls" has one entry for each operation. Once its topics exist, the job can run without
the optional ACLs. The "purpose" of an optional ACL says what the job cannot do without
it.`,
	required: []string{"job-file"},
	offline:  true,
	run:      runPlan,
}

func runPlan(_ context.Context, s *session) error {
	encoder := json.NewEncoder(s.out.w)
	if !s.json { // -o json promises one object per line
		encoder.SetIndent("", "  ")
	}
	return encoder.Encode(s.jobFile.Plan())
}
