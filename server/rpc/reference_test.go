package rpc_test

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/bufbuild/protocompile"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/tkcoord/tkcoord/internal/testing/docpage"
	"github.com/tkcoord/tkcoord/server/internal/methods"
)

// userServices lists the services that users call. The others are for the SDK, nodes and regions. If
// methods is not nil, only those methods of the service are for users.
var userServices = []struct {
	file    string
	name    protoreflect.Name
	methods []protoreflect.Name
}{
	{"throttlekit/v1/rate_limiter.proto", "RateLimiter", nil},
	{"throttlekit/v1/fleet.proto", "Fleet", nil},
	{"throttlekit/v1/monitor.proto", "Monitor", nil},
	{"tkcoord/v1/charge.proto", "Charges", nil},
	{"tkcoord/v1/keys.proto", "Keys", nil},
	{"tkcoord/v1/edge.proto", "Edge", []protoreflect.Name{"Acquire", "ReleaseTicket"}},
	{"tkcoord/v1/admin.proto", "Admin", nil},
	{"tkcoord/v1/region.proto", "Regions", nil},
	{"tkcoord/v1/access.proto", "Access", nil},
}

// docs/reference/grpc.md has the methods of the services for users, the roles that may call them, and
// all messages and enums that they use, with the comments of the .proto files.
func TestReferenceServices(t *testing.T) {
	t.Parallel()
	compiler := protocompile.Compiler{
		Resolver:       protocompile.WithStandardImports(&protocompile.SourceResolver{ImportPaths: []string{"../../api/proto"}}),
		SourceInfoMode: protocompile.SourceInfoStandard,
	}
	var paths []string
	for _, s := range userServices {
		paths = append(paths, s.file)
	}
	files, err := compiler.Compile(t.Context(), paths...)
	if err != nil {
		t.Fatal(err)
	}
	types, services := typeSections{}, ""
	for i, s := range userServices {
		service := files[i].Services().ByName(s.name)
		services += fmt.Sprintf("## %s\n\nThe service `%s` is defined in\n[%s](../../api/proto/%[3]s).\n\n%s",
			s.name, service.FullName(), s.file, docpage.Prose(commentOf(service)))
		for j := range service.Methods().Len() {
			if m := service.Methods().Get(j); s.methods == nil || slices.Contains(s.methods, m.Name()) {
				services += types.methodSection(m)
			}
		}
	}
	var sections strings.Builder
	for _, name := range slices.Sorted(maps.Keys(types)) {
		sections.WriteString(types[name])
	}
	docpage.CheckParts(t, "../../docs/reference/grpc.md", map[string]string{"services": services, "types": sections.String()}, *update)
}

func commentOf(d protoreflect.Descriptor) string {
	at := d.ParentFile().SourceLocations().ByDescriptor(d)
	return strings.TrimSpace(strings.ReplaceAll("\n"+at.LeadingComments+at.TrailingComments, "\n ", "\n"))
}

// typeSections holds the section of each message and enum to which the page links.
type typeSections map[protoreflect.FullName]string

func (s typeSections) methodSection(m protoreflect.MethodDescriptor) string {
	var roles []string
	for _, role := range methods.Roles(fmt.Sprintf("/%s/%s", m.Parent().FullName(), m.Name())) {
		roles = append(roles, "`"+string(role)+"`")
	}
	response := s.link(m.Output())
	if m.IsStreamingServer() {
		response = "a stream of " + response
	}
	return fmt.Sprintf("### %s.%s\n\n%s- Request: %s\n- Response: %s\n- Roles: %s\n\n",
		m.Parent().Name(), m.Name(), docpage.Prose(commentOf(m)), s.link(m.Input()), response, strings.Join(roles, ", "))
}

// link returns a link to a message or an enum, and adds the sections of d and of the types of its fields.
func (s typeSections) link(d protoreflect.Descriptor) string {
	name := d.FullName()
	if d.ParentFile().Package() == "google.protobuf" {
		return string(name)
	}
	if _, seen := s[name]; !seen {
		s[name] = "" // A message may refer to itself.
		table := s.table(d)
		s[name] = fmt.Sprintf("### %s\n\n%s%s\n", name, docpage.Prose(commentOf(d)), table)
	}
	return fmt.Sprintf("[%s](#%s)", d.Name(), strings.ToLower(strings.ReplaceAll(string(name), ".", "")))
}

var wordPattern = regexp.MustCompile(`\w+`)

func (s typeSections) table(d protoreflect.Descriptor) string {
	if enum, ok := d.(protoreflect.EnumDescriptor); ok {
		table := docpage.Header("Value", "Number", "Description")
		for i := range enum.Values().Len() {
			v := enum.Values().Get(i)
			table += docpage.Row("`"+string(v.Name())+"`", fmt.Sprint(v.Number()), docpage.Escape(commentOf(v)))
		}
		return table
	}
	fields := d.(protoreflect.MessageDescriptor).Fields()
	if fields.Len() == 0 {
		return "This message has no fields.\n"
	}
	table := docpage.Header("Field", "Type", "Description")
	var commented protoreflect.FieldDescriptor // One comment may describe the following fields too.
	for i := range fields.Len() {
		f := fields.Get(i)
		description := docpage.Escape(commentOf(f))
		if description != "" {
			commented = f
		} else if commented != nil && slices.Contains(wordPattern.FindAllString(commentOf(commented), -1), string(f.Name())) {
			description = "See `" + string(commented.Name()) + "`."
		}
		table += docpage.Row("`"+string(f.Name())+"`", s.fieldType(f), description)
	}
	return table
}

func (s typeSections) fieldType(f protoreflect.FieldDescriptor) string {
	name := f.Kind().String()
	switch {
	case f.IsMap():
		return "map from " + s.fieldType(f.MapKey()) + " to " + s.fieldType(f.MapValue())
	case f.Message() != nil:
		name = s.link(f.Message())
	case f.Enum() != nil:
		name = s.link(f.Enum())
	}
	switch {
	case f.IsList():
		return "repeated " + name
	case f.HasOptionalKeyword():
		return "optional " + name
	case f.ContainingOneof() != nil:
		return fmt.Sprintf("%s, in the oneof `%s`", name, f.ContainingOneof().Name())
	}
	return name
}
