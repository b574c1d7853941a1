package protobuf

import (
	"encoding/base64"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/sr"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/kafkafence/persistence/registry/internal/interop/shop"
)

// read decodes a value of the first message in a writer's file, as the type of zero.
func read(zero proto.Message, file, data string) (proto.Message, error) {
	f := newFormat(zero)
	f.fromMessage = func(m proto.Message) any { return m }
	reader, err := f.Reader([]sr.Schema{{Schema: file}})
	if err != nil {
		return nil, err
	}

	value, err := reader.Decode([]byte("\x00"+data), false)
	message, _ := value.(proto.Message)
	return message, err
}

// varint encodes field 1.
func varint(value int64) string { return string(protowire.AppendVarint([]byte{8}, uint64(value))) }

func delimited(number protowire.Number, content string) string {
	return string(protowire.AppendString(protowire.AppendTag(nil, number, protowire.BytesType), content))
}

func TestAWiderFieldIsBadOnlyIfItsValueDoesNotFit(t *testing.T) {
	wrapper := func(name, kind string) string {
		return fmt.Sprintf(`syntax = "proto3"; package google.protobuf; message %s { %s value = 1; }`, name, kind)
	}
	const tiers = `syntax = "proto3"; package interop; message Price { repeated Tier tiers = 7; message Tier { int64 quantity = 1; } }`
	const location = `syntax = "proto3"; package google.protobuf;
		message SourceCodeInfo { repeated Location location = 1; message Location { repeated int64 path = 1; } }`

	for name, test := range map[string]struct {
		zero               proto.Message
		file, fits, misfit string
	}{
		"int64":     {new(wrapperspb.Int32Value), wrapper("Int32Value", "int64"), varint(-1 << 31), varint(1 << 31)},
		"uint64":    {new(wrapperspb.Int64Value), wrapper("Int64Value", "uint64"), varint(1<<63 - 1), varint(-1)},
		"negative":  {new(wrapperspb.UInt64Value), wrapper("UInt64Value", "int32"), varint(7), varint(-1)},
		"uint32":    {new(wrapperspb.UInt32Value), wrapper("UInt32Value", "uint64"), varint(1<<32 - 1), varint(1 << 32)},
		"bool":      {new(wrapperspb.BoolValue), wrapper("BoolValue", "int32"), varint(1), varint(2)},
		"bytes":     {new(wrapperspb.StringValue), wrapper("StringValue", "bytes"), delimited(1, "a"), delimited(1, "\xff")},
		"repeated":  {new(wrapperspb.StringValue), wrapper("StringValue", "repeated string"), delimited(1, "a"), delimited(1, "a") + delimited(1, "b")},
		"nested":    {new(shop.Price), tiers, delimited(7, varint(3)), delimited(7, varint(3)) + delimited(7, varint(1<<40))},
		"packed":    {new(descriptorpb.SourceCodeInfo), location, delimited(1, varint(1)), delimited(1, delimited(1, "\x01"+varint(1 << 40)[1:]))},
		"truncated": {new(shop.Price), tiers, delimited(7, varint(3)), "\x3a\x05\x08"},
	} {
		t.Run(name, func(t *testing.T) {
			message, err := read(test.zero, test.file, test.fits)
			require.NoError(t, err)
			encoded, err := deterministic.Marshal(message)
			require.NoError(t, err)
			if name != "packed" { // the Go type packs what the writer has not
				require.Equal(t, test.fits, string(encoded))
			}

			_, err = read(test.zero, test.file, test.misfit)
			require.Error(t, err)
		})
	}
}

func TestAMessageKeepsWhatItsTypeLacks(t *testing.T) {
	const file = `syntax = "proto3"; package google.protobuf;
		message Value { oneof kind { NullValue null_value = 1; string added_member = 7; } string added_field = 8; }
		enum NullValue { NULL_VALUE = 0; ADDED_SYMBOL = 1; }`

	for _, data := range []string{varint(1), delimited(7, "a"), varint(0) + delimited(8, "b")} {
		message, err := read(new(structpb.Value), file, data)
		require.NoError(t, err)
		encoded, err := deterministic.Marshal(message)
		require.NoError(t, err)
		require.Equal(t, data, string(encoded))
	}
}

func TestALargeSchemaTakesMemoryInProportionOrIsRefused(t *testing.T) {
	const start = `syntax = "proto3"; package interop; message Key { string sku = 1; M0 m = 2; } `
	repeat := func(format string) string {
		var text strings.Builder
		for i := range 2000 {
			fmt.Fprintf(&text, format, i, i+1)
		}
		return text.String()
	}
	deep := new(descriptorpb.DescriptorProto)
	for range 4000 {
		deep = &descriptorpb.DescriptorProto{NestedType: []*descriptorpb.DescriptorProto{deep}}
	}
	descriptor, err := proto.Marshal(&descriptorpb.FileDescriptorProto{MessageType: []*descriptorpb.DescriptorProto{deep}})
	require.NoError(t, err)
	scope := strings.Repeat("abcd.", 99) + "a"

	for name, test := range map[string]struct {
		files     []string
		isRefused bool
	}{
		"linked":       {[]string{start + repeat("message M%d { M%[2]d a = 1; M%[2]d b = 2; Key k = 3; }")}, false},
		"wide":         {[]string{start + "message M0 {" + repeat("string f%d = %d;") + "}"}, false},
		"many scopes":  {[]string{"package " + scope + "; message M {" + repeat("optional T f%d = %d;") + "}", strings.Replace(start, "M0", scope+".M", 1)}, false},
		"long name":    {[]string{start + "message " + strings.Repeat("N", 50_000) + "{" + repeat("message M%d_%d {}") + "}"}, true},
		"deep nesting": {[]string{base64.StdEncoding.EncodeToString(descriptor), start}, true},
	} {
		t.Run(name, func(t *testing.T) {
			var schemas []sr.Schema
			size := 0
			for _, file := range test.files {
				schemas = append(schemas, sr.Schema{Schema: file})
				size += len(file)
			}
			f := newFormat(new(shop.Key))

			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			_, err := f.Reader(schemas)
			runtime.ReadMemStats(&after)

			allocated := int(after.TotalAlloc - before.TotalAlloc)
			t.Logf("%d bytes for a schema of %d", allocated, size)
			require.Less(t, allocated, 500*size)
			require.Equal(t, test.isRefused, err != nil, "%v", err)
		})
	}
}
