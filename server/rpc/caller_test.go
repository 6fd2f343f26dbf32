package rpc

import (
	"context"
	"testing"

	"github.com/tkcoord/tkcoord/internal/access"
	"google.golang.org/grpc/metadata"
)

// A forwarding node names the original caller in a header. A request with two such headers is
// treated as anonymous.
func TestCallerIsForwarded(t *testing.T) {
	want := Caller{Identity: access.Identity{Name: "ann", Role: access.Operator}, Via: ByCertificate, Address: "10.0.0.9:4711"}
	out := withCallerHeader(withCaller(t.Context(), &want), "n2", 77)
	sent, _ := metadata.FromOutgoingContext(out)
	in := metadata.NewIncomingContext(context.Background(), sent)
	got := callerFromHeader(in)
	if got == nil || got.Name != want.Name || got.Role != want.Role || got.Via != want.Via || got.Address != want.Address ||
		got.Node != "n2" || got.Wall != 77 {
		t.Errorf("%+v, want %+v", got, want)
	}
	if c := callerFromHeader(metadata.NewIncomingContext(context.Background(), metadata.Join(sent, sent))); c == nil ||
		c.Role != access.None ||
		c.Name != "" {
		t.Errorf("two callers are taken for %+v", c)
	}
	odd := &Caller{Identity: access.Identity{Name: "\xff", Role: access.Client, Policies: []string{"\xff*"}}}
	sent, _ = metadata.FromOutgoingContext(withCallerHeader(withCaller(t.Context(), odd), "n2", 77))
	if c := callerFromHeader(metadata.NewIncomingContext(context.Background(), sent)); c == nil || c.Role != access.Client ||
		len(c.Policies) != 1 {
		t.Errorf("a name that is no text becomes %+v", c)
	}
	if c := CallerOf(context.Background()); c.Via != "" || c.Name != "" {
		t.Errorf("a call of the node itself is by %+v", c)
	}
}
