package frontends

import (
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A contractClient uses the service RateLimiter of throttlekit.v1.
type contractClient struct {
	stub throttlekitv1.RateLimiterClient
}

func contractDecision(d *throttlekitv1.Decision, parts ...*throttlekitv1.Decision) decision {
	converted := decision{
		Allowed: d.GetAllowed(), Reason: reasonOf(strategy.Reason(d.GetReason())), Limit: d.GetLimit(), Remaining: d.TrueRemaining(),
		RetryAfterMs: d.TrueRetryAfterMs(), DelayMs: d.GetDelayMs(), Shadow: d.GetShadow(), Unenforced: d.GetUnenforced(),
		IsEstimate: d.GetRemainingIsEstimate(), Fallback: d.GetFallback(), FromBalance: d.GetFromBalance(),
		IsCharged: d.GetChargedAtMs() > 0,
	}
	for _, p := range parts {
		converted.Parts = append(converted.Parts, contractDecision(p))
	}
	return converted
}

// grpcError marks err as errUnavailable if that is its status.
func grpcError(err error) error {
	if status.Code(err) == codes.Unavailable {
		return fmt.Errorf("%w: %w", errUnavailable, err)
	}
	return err
}

func (contractClient) serves(q request) bool {
	if first := q.parts[0]; q.mode == eachOf {
		differs := func(p part) bool { return p.policy != first.policy || p.plan != first.plan || p.cost != first.cost }
		return !slices.ContainsFunc(q.parts, differs)
	}
	return q.mode == allOf || q.mode == anyOf
}

func (c contractClient) charge(ctx context.Context, q request, idempotencyKey string) (fields, error) {
	first := q.parts[0]
	switch {
	case q.mode == eachOf:
		req := &throttlekitv1.CheckManyRequest{
			Policy: first.policy.name, Cost: first.cost, Plan: first.plan, IdempotencyKey: idempotencyKey, SelfPaced: true,
		}
		for _, p := range q.parts {
			req.Keys = append(req.Keys, p.key)
		}
		res, err := c.stub.CheckMany(ctx, req)
		var d decision
		for _, x := range res.GetDecisions() {
			d.Parts = append(d.Parts, contractDecision(x))
		}
		return fieldsOf(d).only("parts"), grpcError(err)
	case q.isDebit():
		res, err := c.stub.Debit(ctx, &throttlekitv1.DebitRequest{
			Policy: first.policy.name, Key: first.key, Tokens: first.cost, Plan: first.plan, IdempotencyKey: idempotencyKey,
		})
		return fieldsOf(contractDecision(res.GetDecision())), grpcError(err)
	}
	req := &throttlekitv1.CheckRequest{
		Policy: first.policy.name, Key: first.key, Cost: first.cost, Plan: first.plan,
		AnyOf: q.mode == anyOf, IdempotencyKey: idempotencyKey, SelfPaced: true,
	}
	for _, p := range q.parts[1:] {
		req.Also = append(req.Also, &throttlekitv1.Part{Policy: p.policy.name, Key: p.key, Cost: p.cost, Plan: p.plan})
	}
	res, err := c.stub.Check(ctx, req)
	return fieldsOf(contractDecision(res.GetDecision(), res.GetParts()...)), grpcError(err)
}

func (c contractClient) peek(ctx context.Context, s subject) (fields, error) {
	res, err := c.stub.Peek(ctx, &throttlekitv1.PeekRequest{Policy: s.policy.name, Key: s.key, Plan: s.plan})
	return fieldsOf(contractDecision(res.GetDecision())), grpcError(err)
}
