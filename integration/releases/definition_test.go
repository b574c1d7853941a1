package releases

import (
	"encoding/json"

	"github.com/stretchr/testify/require"
)

// This file reads a job's definition. It spells out the fields of docs/internals/format.md, so that they do not change together
// with the library.

type definition struct {
	Format      int
	JobFormat   int // only if Format is above 2
	Postpones   bool
	Partitions  map[jobStep]int
	Description struct{ Steps []definedStep }
}

type definedStep struct {
	Name   jobStep
	Group  string
	Inputs []definedInput
}

type definedInput struct {
	Topic    string
	KeyCodec string
	Values   definedEncoding
}

type definedEncoding struct {
	Codec string
	Parts map[string]definedEncoding
}

// definitionText returns the newest record in the job's definition topic.
func (d *deployment) definitionText() []byte {
	d.Helper()
	revisions := d.Read("job.definition", 0)
	require.NotEmpty(d, revisions)
	return revisions[len(revisions)-1].Value
}

func (d *deployment) definition() (newest definition) {
	d.Helper()
	require.NoError(d, json.Unmarshal(d.definitionText(), &newest))
	return newest
}

func (def definition) jobFormat() int {
	if def.Format > 2 {
		return def.JobFormat
	}
	return def.Format
}

func (def definition) groups() (groups []string) {
	for _, s := range def.Description.Steps {
		groups = append(groups, s.Group)
	}
	return groups
}

// keyCodecs returns the identity of the KeyCodec of each table's topic, if the definition has it.
func (def definition) keyCodecs() map[string]string {
	codecs := map[string]string{}
	for _, s := range def.Description.Steps {
		for _, in := range s.Inputs {
			if in.KeyCodec != "" {
				codecs[in.Topic] = in.KeyCodec
			}
		}
	}
	return codecs
}
