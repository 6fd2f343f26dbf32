package envoy

import (
	"strings"
	"testing"

	xds "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	config "github.com/envoyproxy/go-control-plane/ratelimit/config/ratelimit/v3"
	"github.com/tkcoord/tkcoord/api/envoyv1"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// Each field of our messages is that of Envoy's. Of what Envoy sends we lack none.
func TestSameWire(t *testing.T) {
	of := func(m proto.Message) protoreflect.MessageDescriptor { return m.ProtoReflect().Descriptor() }
	sameMessage(t, of(&envoyv1.RateLimitRequest{}), of(&rls.RateLimitRequest{}), true)
	sameMessage(t, of(&envoyv1.RateLimitResponse{}), of(&rls.RateLimitResponse{}), false)
	sameMessage(t, of(&envoyv1.DiscoveryRequest{}), of(&xds.DiscoveryRequest{}), false)
	sameMessage(t, of(&envoyv1.DiscoveryResponse{}), of(&xds.DiscoveryResponse{}), false)
	sameMessage(t, of(&envoyv1.DomainConfig{}), of(&config.RateLimitConfig{}), false) // The relay rejects the fields that it lacks.
	if envoyv1.StreamResources != xds.AggregatedDiscoveryService_StreamAggregatedResources_FullMethodName ||
		envoyv1.DomainConfigType != "type.googleapis.com/"+string(proto.MessageName(&config.RateLimitConfig{})) {
		t.Error("xDS has other names")
	}
	if envoyv1.ShouldRateLimit != rls.RateLimitService_ShouldRateLimit_FullMethodName {
		t.Error("the method has another name")
	}
}

func sameMessage(t *testing.T, ours, theirs protoreflect.MessageDescriptor, received bool) {
	if received && ours.Fields().Len() != theirs.Fields().Len() {
		t.Errorf("%s lacks a field of %s", ours.FullName(), theirs.FullName())
	}
	for i := range ours.Fields().Len() {
		f := ours.Fields().Get(i)
		g := theirs.Fields().ByNumber(f.Number())
		switch {
		case g == nil || f.Name() != g.Name() || f.Cardinality() != g.Cardinality():
			t.Errorf("%s is not field %d of %s", f.FullName(), f.Number(), theirs.FullName())
		case f.Kind() == protoreflect.BytesKind && g.Kind() == protoreflect.StringKind:
		case f.Kind() != g.Kind():
			t.Errorf("%s is %v, want %v", f.FullName(), f.Kind(), g.Kind())
		case f.Message() == ours: // The message is recursive.
		case f.Message() != nil && f.Message() != g.Message():
			sameMessage(t, f.Message(), g.Message(), received)
		case f.Enum() != nil:
			sameEnum(t, f.Enum().Values(), g.Enum().Values(), received)
		}
	}
}

func sameEnum(t *testing.T, ours, theirs protoreflect.EnumValueDescriptors, received bool) {
	sender := ours
	if received {
		sender = theirs
	}
	for i := 1; i < sender.Len(); i++ { // 0 is not sent
		v := sender.Get(i)
		if a, b := ours.ByNumber(v.Number()), theirs.ByNumber(v.Number()); a == nil || b == nil ||
			!strings.HasSuffix(string(a.Name()), "_"+string(b.Name())) {
			t.Errorf("%s is not understood", v.FullName())
		}
	}
}
