package exactjson

import (
	"bytes"
	"encoding/json"
	"errors"
	"reflect"
)

// errConnectWrapper refuses a document that would otherwise leave all fields of a struct zero.
var errConnectWrapper = errors.New(`the record's fields are under "payload", in the wrapper that Kafka Connect's JsonConverter writes by default; ` +
	`set the connector's value.converter.schemas.enable or key.converter.schemas.enable to false, or read a struct with the field Payload`)

// checkWrapper fails if a document has only the members "schema" and "payload", and the type is a struct that reads neither.
func (n *node) checkWrapper(data []byte) error {
	if !mayBeWrapper(data) {
		return nil
	}
	if n.Kind() == reflect.Pointer {
		n = n.elem
	}

	var members map[string]json.RawMessage
	if len(n.fields) == 0 || n.unmarshals || json.Unmarshal(data, &members) != nil || len(members) != 2 {
		return nil
	}
	for _, name := range []string{"schema", "payload"} {
		if field, _ := n.findField([]byte(name), 0); field >= 0 || members[name] == nil {
			return nil
		}
	}

	if isConnectSchema := members["schema"][0] == '{' || string(members["schema"]) == "null"; isConnectSchema {
		return errConnectWrapper
	}
	return nil
}

// mayBeWrapper runs for each record, so it looks only at the first name.
func mayBeWrapper(data []byte) bool {
	for len(data) > 0 && (data[0] <= ' ' || data[0] == '{') {
		data = data[1:]
	}
	return bytes.HasPrefix(data, []byte(`"schema"`)) || bytes.HasPrefix(data, []byte(`"payload"`))
}
