package incoming

import (
	"context"
	"slices"
	"testing"

	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/internal/security/access"
)

// A forwarding node names the original caller in a header. A request with two such headers is
// treated as anonymous.
func TestCallerIsForwarded(t *testing.T) {
	want := Caller{Identity: access.Identity{Name: "ann", Role: access.Operator}, Via: ByCertificate, Address: "10.0.0.9:4711"}
	header := func(c *Caller) []string {
		sent, _ := metadata.FromOutgoingContext(ForwardContext(WithCaller(t.Context(), c), "n2", 77))
		return sent.Get(CallerHeader)
	}
	got := CallerFromHeader(header(&want))
	if got == nil || got.Name != want.Name || got.Role != want.Role || got.Via != want.Via || got.Address != want.Address ||
		got.Node != "n2" || got.Wall != 77 {
		t.Errorf("%+v, want %+v", got, want)
	}
	if c := CallerFromHeader(slices.Repeat(header(&want), 2)); c == nil || c.Role != access.None || c.Name != "" {
		t.Errorf("two callers are taken for %+v", c)
	}
	odd := &Caller{Identity: access.Identity{Name: "\xff", Role: access.Client, Policies: []string{"\xff*"}}}
	if c := CallerFromHeader(header(odd)); c == nil || c.Role != access.Client || len(c.Policies) != 1 {
		t.Errorf("a name that is no text becomes %+v", c)
	}
	if c := CallerOf(context.Background()); c.Via != "" || c.Name != "" {
		t.Errorf("a call of the node itself is by %+v", c)
	}
}

// BenchmarkIndexNotWanted measures the lookup that a call pays if it does not ask for the index.
func BenchmarkIndexNotWanted(b *testing.B) {
	ctx := WithCaller(b.Context(), &Caller{})
	b.ReportAllocs()
	for b.Loop() {
		SendIndex(ctx, 7, 0)
	}
}
