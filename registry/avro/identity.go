package avro

import (
	"fmt"

	"github.com/twmb/avro"
)

// Identity implements serde.Format. Jobs store its hash, so it keeps the exact text of the first release, and with that the
// expansion of names by github.com/twmb/avro.
func (f *format) Identity() string {
	return fmt.Sprintf("%s %q", f.parsed.Canonical(), logicalTypes(f.parsed.Root().ExpandReferences(), "$"))
}

// logicalTypes lists the logical types with their paths. Avro's canonical form leaves them out.
func logicalTypes(n *avro.SchemaNode, path string) (found []string) {
	switch {
	case n.Type == "array":
		return logicalTypes(n.Items, path+"[]")
	case n.Type == "map":
		return logicalTypes(n.Values, path+"[]")
	case n.OkLogicalType() && n.LogicalType == "decimal":
		return []string{fmt.Sprintf("%s: decimal(%d,%d)", path, n.Precision, n.Scale)}
	case n.OkLogicalType():
		return []string{path + ": " + n.LogicalType}
	}

	for _, branch := range n.Branches {
		found = append(found, logicalTypes(&branch, path)...)
	}
	for _, field := range n.Fields {
		found = append(found, logicalTypes(&field.Type, path+"."+field.Name)...)
	}
	return found
}
