package protobuf

import (
	"encoding/base64"
	"slices"
	"strings"

	"github.com/bufbuild/protocompile/parser"
	"github.com/bufbuild/protocompile/reporter"
	"github.com/twmb/franz-go/pkg/sr"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/kafkafence/persistence/registry/internal/serde"
)

// files has the types of a .proto file and its imports, by their full names. They are not linked, because registries have
// built-in imports that they do not serve.
type files struct {
	messages  map[string]*descriptorpb.DescriptorProto
	enums     map[string]bool
	positions map[string]position // of the messages in the file that was added last
}

// position has the encoded indexes of a message. They differ if it is nested after a map, whose entries are a message in a descriptor.
type position struct{ inText, inDescriptor string }

func newFiles() *files {
	return &files{messages: map[string]*descriptorpb.DescriptorProto{}, enums: map[string]bool{}}
}

func generatedFiles(file protoreflect.FileDescriptor) *files {
	f := newFiles()
	f.addGenerated(file, map[string]bool{})
	return f
}

func (f *files) addGenerated(file protoreflect.FileDescriptor, seen map[string]bool) {
	if seen[file.Path()] {
		return
	}
	seen[file.Path()] = true

	for i := range file.Imports().Len() {
		f.addGenerated(file.Imports().Get(i).FileDescriptor, seen)
	}
	f.add(protodesc.ToFileDescriptorProto(file))
}

func parseFiles(schemas []sr.Schema) (*files, error) {
	f := newFiles()
	for _, s := range schemas {
		file, err := parseFile(s.Schema)
		if err != nil {
			return nil, serde.Setupf("parsing the Protobuf schema: %w", err)
		}
		if !hasBoundedNames(file.MessageType, len(file.GetPackage()), 1) {
			return nil, serde.Setupf("the Protobuf schema nests more than %d messages, or has a full name of more than %d bytes; simplify it",
				maxNesting, maxNameSize)
		}
		f.add(file)

		if _, err := base64.StdEncoding.DecodeString(s.Schema); err == nil {
			// The clients that register a descriptor also count in it, and there is no text to count in.
			for name, p := range f.positions {
				f.positions[name] = position{p.inDescriptor, p.inDescriptor}
			}
		}
	}
	return f, nil
}

// Each type repeats the name and the index of the message around it, so these limits keep the memory in
// proportion to a schema.
const (
	maxNesting  = 32
	maxNameSize = 1024
)

// hasBoundedNames applies the limits to the messages at one depth, whose scope has a name of scopeSize bytes.
func hasBoundedNames(messages []*descriptorpb.DescriptorProto, scopeSize, depth int) bool {
	for _, message := range messages {
		size := scopeSize + len(".") + len(message.GetName())
		if depth > maxNesting || !hasBoundedNames(message.NestedType, size, depth+1) {
			return false
		}
	}
	return scopeSize <= maxNameSize
}

// parseFile reads the text of a .proto file, or a descriptor in base64, which some clients register instead.
func parseFile(text string) (*descriptorpb.FileDescriptorProto, error) {
	if data, err := base64.StdEncoding.DecodeString(text); err == nil {
		file := new(descriptorpb.FileDescriptorProto)
		return file, proto.Unmarshal(data, file)
	}

	handler := reporter.NewHandler(nil)
	tree, err := parser.Parse("schema.proto", strings.NewReader(text), handler)
	if err != nil {
		return nil, err
	}
	result, err := parser.ResultFromAST(tree, false, handler)
	if err != nil {
		return nil, err
	}
	return result.FileDescriptorProto(), nil
}

func (f *files) add(file *descriptorpb.FileDescriptorProto) {
	f.positions = map[string]position{}
	f.addScope(file.GetPackage(), &descriptorpb.DescriptorProto{NestedType: file.MessageType, EnumType: file.EnumType}, nil, nil)
}

// addScope registers the enums and messages in a file or message, recursively. inText and inDescriptor are the
// index paths of the scope. They can differ, because a map's entry type counts as a message in a descriptor,
// but does not appear in the .proto text.
func (f *files) addScope(name string, scope *descriptorpb.DescriptorProto, inText, inDescriptor []int) {
	for _, enum := range scope.EnumType {
		f.enums[qualify(name, enum.GetName())] = true
	}

	declared := 0
	for i, message := range scope.NestedType {
		fullName := qualify(name, message.GetName())
		f.messages[fullName] = message
		if message.GetOptions().GetMapEntry() {
			continue
		}

		text := append(slices.Clip(inText), declared)
		descriptor := append(slices.Clip(inDescriptor), i)
		declared++
		f.positions[fullName] = position{string(serde.EncodeIndex(text)), string(serde.EncodeIndex(descriptor))}
		f.addScope(fullName, message, text, descriptor)
	}
}

func qualify(scope, name string) string { return strings.TrimPrefix(scope+"."+name, ".") }

// resolve returns the full name of a type that is mentioned in a scope.
func (f *files) resolve(scope, name string) string {
	if absolute, ok := strings.CutPrefix(name, "."); ok {
		return absolute
	}

	var full []byte // reused, because a name can have hundreds of scopes
	for ; scope != ""; scope = string(protoreflect.FullName(scope).Parent()) {
		full = append(full[:0], scope...)
		full = append(full, '.')
		full = append(full, name...)
		if f.messages[string(full)] != nil || f.enums[string(full)] {
			return string(full)
		}
	}
	return name
}
