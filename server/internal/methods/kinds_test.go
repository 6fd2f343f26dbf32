package methods

import (
	"path"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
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

// A caller that is confined to some policies must not reach the counts or the records of others through a policy of its own.
func TestChangeOfAPolicyNamesThePoliciesThatItRefersTo(t *testing.T) {
	req := &tkcoordv1.ApplyPoliciesRequest{Put: []*tkcoordv1.Policy{{Name: "own", Counter: "pool", Then: "balance", PlansFrom: "source"}}}
	if got, want := PoliciesOf(req), []string{"own", "pool", "balance", "source"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
