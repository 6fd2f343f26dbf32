package frontends

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/tkcoord/tkcoord/api/envoyv1"
)

// An envoyClient uses Envoy's rate limit service.
type envoyClient struct{ conn *grpc.ClientConn }

// descriptorOf returns the descriptor that charges a number of hits to a subject.
func descriptorOf(s subject, mode ruleMode, hits int64) *envoyv1.Descriptor {
	entry := &envoyv1.Entry{Key: ruleName(s.policy.name, s.plan, mode), Value: []byte(s.key)}
	return &envoyv1.Descriptor{Entries: []*envoyv1.Entry{entry}, HitsAddend: wrapperspb.UInt64(uint64(hits))}
}

// send makes one call. Its result has the numbers of the decision only if there is one descriptor.
func (c envoyClient) send(ctx context.Context, descriptors ...*envoyv1.Descriptor) (fields, error) {
	req, res := &envoyv1.RateLimitRequest{Domain: envoyDomain, Descriptors: descriptors}, new(envoyv1.RateLimitResponse)
	if err := c.conn.Invoke(ctx, envoyv1.ShouldRateLimit, req, res); err != nil {
		return nil, grpcError(err)
	}
	if len(res.Statuses) != len(descriptors) {
		return nil, fmt.Errorf("got %d statuses for %d descriptors", len(res.Statuses), len(descriptors))
	}
	metadata := res.DynamicMetadata.GetFields()
	f := fields{"allowed": res.OverallCode == envoyv1.Code_CODE_OK, "shadow": metadata["shadow"] != nil}
	f["from_balance"] = int64(metadata["from_balance"].GetNumberValue())
	if len(descriptors) > 1 {
		return f, nil
	}
	f["fallback"] = metadata["fallback"].GetBoolValue()
	if s := res.Statuses[0]; s.CurrentLimit != nil { // Envoy gets no numbers for an unlimited key or a policy in shadow mode.
		f["remaining"] = int64(s.LimitRemaining)
	}
	if res.OverallCode != envoyv1.Code_CODE_OK {
		f["reason"], f["retry_after_ms"] = metadata["reason"].GetStringValue(), int64(metadata["retry_after_ms"].GetNumberValue())
	}
	return f, nil
}

// ruleModes has the rules that give a request its mode.
var ruleModes = map[mode]ruleMode{allOf: prepaidRule, anyOf: alternativeRule, incurred: reportedRule}

// serves implements charger. The domain belongs to the root, and has no rules for the region's policy.
func (envoyClient) serves(q request) bool { return ruleModes[q.mode] != "" && !q.has(isLocal) }

func (c envoyClient) charge(ctx context.Context, q request, _ string) (fields, error) {
	var descriptors []*envoyv1.Descriptor
	for _, p := range q.parts {
		descriptors = append(descriptors, descriptorOf(p.subject, ruleModes[q.mode], p.cost))
	}
	start := time.Now()
	f, err := c.send(ctx, descriptors...)
	if q.mode == incurred { // Envoy ignores the response to a reported cost, which waits for nothing.
		return f.only("allowed"), err
	}
	return f.with("delay_ms", time.Since(start).Milliseconds()), err
}

// peek implements peeker with a cost of 0.
func (c envoyClient) peek(ctx context.Context, s subject) (fields, error) {
	if s.policy.local {
		return nil, errNotOffered
	}
	return c.send(ctx, descriptorOf(s, reportedRule, 0))
}

func (envoyClient) offers(x keyChange) bool {
	isPlainRefund := x.action == refundAction && x.reference == "" && x.chargedAt == 0
	// The reference corrects ended periods only under a policy with one limit.
	return isPlainRefund && !x.policy.local && (len(x.policy.limits) == 1 || !x.policy.isPaid())
}

// change implements changer with negative hits.
func (c envoyClient) change(ctx context.Context, x keyChange, _ string) (fields, error) {
	refund := descriptorOf(x.subject, reportedRule, x.amount)
	refund.IsNegativeHits = true
	_, err := c.send(ctx, refund)
	return fields{}, err
}
