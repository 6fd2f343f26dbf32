package methods

import (
	"path"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"
)

// OfRequest finds the method of each request, so no two unary methods may share a request.
func TestOfRequest(t *testing.T) {
	for method := range All() {
		if strings.HasPrefix(method, "/envoy.") || strings.HasPrefix(method, "/grpc.reflection.") {
			continue // This package does not import their descriptors.
		}
		service, name := path.Split(method)
		found, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(strings.Trim(service, "/") + "." + name))
		if err != nil {
			t.Fatalf("%s: %v", method, err)
		}
		m := found.(protoreflect.MethodDescriptor)
		got := OfRequest(dynamicpb.NewMessage(m.Input()))
		if isStream := m.IsStreamingClient() || m.IsStreamingServer(); isStream == (got == method) {
			t.Errorf("the request of %s belongs to %q; is a stream: %t", method, got, isStream)
		}
	}
}
