package rpc_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
)

// A call with an idempotency key takes effect once, and every repetition gets the same response,
// regardless of which node receives it and whether the key is in the request or in the metadata.
func TestIdempotencyKeys(t *testing.T) {
	t.Parallel() // The test mostly waits.
	c := startNodes(t, 3, contractPolicies, nil)
	type caller struct {
		throttlekitv1.RateLimiterClient
		throttlekitv1.FleetClient
	}
	at := func(i int) caller { return caller{c.nodes[i].rate(), c.nodes[i].fleetClient()} }
	for name, call := range map[string]func(ctx context.Context, at caller, once string, n int64) (proto.Message, error){
		"Check": func(ctx context.Context, at caller, once string, n int64) (proto.Message, error) {
			return at.Check(ctx, &throttlekitv1.CheckRequest{Policy: "window", Key: "a", Cost: n, IdempotencyKey: once})
		},
		"CheckMany": func(ctx context.Context, at caller, once string, n int64) (proto.Message, error) {
			return at.CheckMany(ctx, &throttlekitv1.CheckManyRequest{
				Policy: "window", Keys: []string{"b", "c"}, Cost: n, IdempotencyKey: once,
			})
		},
		"Debit": func(ctx context.Context, at caller, once string, n int64) (proto.Message, error) {
			return at.Debit(ctx, &throttlekitv1.DebitRequest{Policy: "tokens", Key: "a", Tokens: n, IdempotencyKey: once})
		},
		"Admit": func(ctx context.Context, at caller, once string, n int64) (proto.Message, error) {
			return at.Admit(ctx, &throttlekitv1.AdmitRequest{Policy: "slots", Key: strings.Repeat("k", int(n)), IdempotencyKey: once})
		},
		"Reserve": func(ctx context.Context, at caller, once string, n int64) (proto.Message, error) {
			return at.Reserve(ctx, &throttlekitv1.ReserveRequest{Policy: "global", Wants: 15 * n, IdempotencyKey: once})
		},
	} {
		t.Run(name, func(t *testing.T) {
			inHeader := func(key string) context.Context {
				return metadata.AppendToOutgoingContext(t.Context(), reason.IdempotencyHeader, key)
			}
			first, err := call(t.Context(), at(0), "same for all methods", 1)
			if err != nil {
				t.Fatal(err)
			}
			for i, again := range []func() (proto.Message, error){
				func() (proto.Message, error) { return call(t.Context(), at(1), "same for all methods", 1) },
				func() (proto.Message, error) { return call(inHeader("same for all methods"), at(2), "", 1) },
				func() (proto.Message, error) {
					return call(inHeader("same for all methods"), at(0), "same for all methods", 1)
				},
			} {
				if got, err := again(); err != nil || !proto.Equal(got, first) {
					t.Errorf("repeat %d: %v, %v, want %v", i, got, err, first)
				}
			}
			if got, err := call(t.Context(), at(1), "another", 1); err != nil || proto.Equal(got, first) {
				t.Errorf("with another key: %v, %v: it was not counted", got, err)
			}
			for _, bad := range []struct {
				ctx  context.Context
				once string
				n    int64
				want string
			}{
				{t.Context(), "same for all methods", 2, "was used for another request"},
				{inHeader("x"), "y", 1, "the same key as elsewhere in the request"},
				{inHeader(""), "", 1, "1 to 64"},
				{t.Context(), strings.Repeat("x", 65), 1, "at most 64"},
				{t.Context(), "ключ", 1, "printable ASCII"},
			} {
				_, err := call(bad.ctx, at(1), bad.once, bad.n)
				if status.Code(err) != codes.InvalidArgument || !strings.Contains(fmt.Sprint(err), bad.want) {
					t.Errorf("key %q: %v, want InvalidArgument: %s", bad.once, err, bad.want)
				}
			}
		})
	}
}
