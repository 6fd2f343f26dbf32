package frontends

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// An sdkClient uses package edge.
type sdkClient struct {
	edge *edge.Edge
	// losesResponse is true if the next response to a caller's request is lost on its way to the edge.
	losesResponse *atomic.Bool
	// isSilent is true if the edge can no longer report or return its leases, as if it had crashed.
	isSilent *atomic.Bool
}

func newSDKClient(t *testing.T, c *testcluster.Cluster, fail edge.Fail) sdkClient {
	client, cfg := sdkClient{losesResponse: new(atomic.Bool), isSilent: new(atomic.Bool)}, c.EdgeConfig()
	cfg.Fail = fail
	cfg.DialOptions = append(cfg.DialOptions,
		grpc.WithChainUnaryInterceptor(client.interceptCall), grpc.WithChainStreamInterceptor(client.interceptStream))
	var err error
	client.edge, err = edge.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.edge.Close() }) // Close fails if a failed test has left the cluster unreachable.
	return client
}

// received returns the error with which the edge sees a response to the given method, whose real error is err.
func (c sdkClient) received(method string, err error) error {
	isBackground := strings.HasSuffix(method, "/Exchange") || strings.HasSuffix(method, "/Watch")
	if err == nil && !isBackground && c.losesResponse.CompareAndSwap(true, false) {
		return status.Error(codes.Unavailable, "the test has lost the response")
	}
	return err
}

func (c sdkClient) interceptCall(
	ctx context.Context, method string, req, res any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	if c.isSilent.Load() {
		return status.Error(codes.Unavailable, "the test has silenced the edge")
	}
	return c.received(method, invoke(ctx, method, req, res, conn, opts...))
}

func (c sdkClient) interceptStream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, conn, method, opts...)
	return lossyStream{stream, c, method}, err
}

// A lossyStream breaks when its client loses a response.
type lossyStream struct {
	grpc.ClientStream
	client sdkClient
	method string
}

func (s lossyStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if res, ok := m.(*tkcoordv1.DecideResponse); ok && len(res.Results) == 0 {
		return err // A message without results is not the response, because the request has not been decided yet.
	}
	return s.client.received(s.method, err)
}

func sdkDecision(d edge.Decision, parts ...edge.Decision) decision {
	converted := decision{
		Allowed: d.Allowed, Reason: reasonOf(d.Reason), Limit: d.Limit, Remaining: d.Remaining,
		RetryAfterMs: d.RetryAfter.Milliseconds(), Shadow: d.Shadow, Unenforced: d.Unenforced, IsEstimate: d.RemainingIsEstimate,
		Fallback: d.Fallback, FromBalance: d.FromBalance, IsCharged: isPositive(!d.ChargedAt.IsZero()),
	}
	if len(parts) > 1 {
		for _, p := range parts {
			converted.Parts = append(converted.Parts, sdkDecision(p))
		}
	}
	return converted
}

func (sdkClient) serves(q request) bool { return q.mode == allOf || q.mode == reserve }

// charge implements charger. The SDK chooses its idempotency keys itself, and waits for a leaky bucket's delay.
func (c sdkClient) charge(ctx context.Context, q request, _ string) (fields, error) {
	var parts []edge.Part
	for _, p := range q.parts {
		parts = append(parts, edge.Part{Limiter: c.edge.Limiter(p.policy.name), Key: p.key, Cost: p.cost, Plan: p.plan, Final: !p.estimate})
	}
	var (
		d   edge.StackDecision
		id  string
		err error
	)
	first, start := q.parts[0], time.Now()
	switch {
	case q.mode == reserve:
		var r *edge.Reservation
		r, err = edge.ReserveAll(ctx, edge.ReserveOptions{TTL: q.ttl}, parts...)
		d, id = r.StackDecision, r.ID
	case len(parts) > 1:
		d, err = edge.CheckAll(ctx, parts...)
	case q.isDebit() && first.plan == "":
		d.Decision, err = c.edge.Meter(first.policy.name).Check(ctx, first.key, first.cost)
	case q.isDebit():
		d.Decision, err = c.edge.Meter(first.policy.name).WithPlan(first.plan).Check(ctx, first.key, first.cost)
	case first.plan == "":
		d.Decision, err = parts[0].Limiter.Check(ctx, first.key, first.cost)
	default:
		d.Decision, err = parts[0].Limiter.WithPlan(first.plan).Check(ctx, first.key, first.cost)
	}
	if errors.Is(err, edge.ErrUnavailable) { // The fail policy has decided.
		err = nil
	}
	f := fieldsOf(sdkDecision(d.Decision, d.Parts...)).without("delay_ms")
	return f.with(idField, id).with("delay_ms", time.Since(start).Milliseconds()), err
}

func (c sdkClient) settle(ctx context.Context, id string, costs []int64) (fields, error) {
	s, err := c.edge.Settle(ctx, id, costs...)
	return settlementFields(s), err
}

func (c sdkClient) cancel(ctx context.Context, id string) (fields, error) {
	s, err := c.edge.Keys().CancelReservation(ctx, id)
	return settlementFields(s), err
}

func settlementFields(s edge.Settlement) fields {
	converted := settlement{s.Costs, s.Repeated, s.Late, s.Canceled, max(0, s.CorrectedPeriodEnd.UnixMilli())}
	return fieldsOf(converted).without("repeated") // The edge may have retried.
}

func (c sdkClient) listReservations(ctx context.Context, id keyID) (map[string]int64, error) {
	units := map[string]int64{}
	for r, err := range c.edge.Keys().ReservationsOf(ctx, id.policy.name, id.key) {
		if err != nil {
			return nil, err
		}
		for _, x := range r.Estimates {
			units[r.ID] += x.Cost
		}
	}
	return units, nil
}

func (c sdkClient) peek(ctx context.Context, s subject) (fields, error) {
	peek := c.edge.Limiter(s.policy.name).WithPlan(s.plan).Peek
	if s.policy.hasOverdraft() {
		peek = c.edge.Meter(s.policy.name).WithPlan(s.plan).Peek
	}
	d, err := peek(ctx, s.key)
	return fieldsOf(sdkDecision(d)), err
}

func sdkPeriod(p edge.PreviousPeriod) periodUsage {
	return periodUsage{max(0, p.End.UnixMilli()), p.Used, p.Assumed, p.Drawn, p.Reserved, p.ToppedUp, p.Forgiven}
}

// sdkStatus converts s. It copies the fields by their names, so that a field that the SDK lacks is compared as zero.
func sdkStatus(s edge.KeyStatus) (converted keyStatus) {
	from, to := reflect.ValueOf(s), reflect.ValueOf(&converted).Elem()
	for i := range to.NumField() {
		if field := from.FieldByName(to.Type().Field(i).Name); field.IsValid() && field.Type() == to.Field(i).Type() {
			to.Field(i).Set(field)
		}
	}
	converted.Reason, converted.RetryAfterMs = reasonOf(s.Reason), s.RetryAfter.Milliseconds()
	converted.Previous, converted.BeforePrevious = sdkPeriod(s.Previous), sdkPeriod(s.BeforePrevious)
	if !s.BlockedUntil.IsZero() {
		converted.BlockedUntilMs = s.BlockedUntil.UnixMilli()
	}
	for _, name := range slices.Sorted(maps.Keys(s.Windows)) {
		converted.Windows = append(converted.Windows, sdkStatus(s.Windows[name]))
	}
	return converted
}

func (c sdkClient) get(ctx context.Context, s subject) (fields, error) {
	res, err := c.edge.Keys().WithPlan(s.plan).Get(ctx, s.policy.name, s.key)
	return fieldsOf(sdkStatus(res)), err
}

func (c sdkClient) list(ctx context.Context, p *policySpec, which selection, plan *string) (map[string]fields, error) {
	selections := map[selection]edge.KeySelection{
		keysWithRecords: edge.KeysWithRecords, keysInUse: edge.KeysNearestLimit, allKeys: edge.AllKeys,
		keysWithPrevious: edge.KeysWithPrevious,
	}
	byKey := map[string]fields{}
	for s, err := range c.edge.Keys().List(ctx, p.name, edge.KeyQuery{Select: selections[which], Plan: plan}) {
		if _, followsLastKey := errors.AsType[*edge.IncompleteError](err); followsLastKey {
			break
		}
		if err != nil {
			return nil, err
		}
		byKey[s.Key] = fieldsOf(sdkStatus(s))
	}
	return byKey, nil
}

func (c sdkClient) release(ctx context.Context, p *policySpec) (fields, error) {
	released, err := c.edge.Keys().ReleaseAssumed(ctx, p.name, edge.ReleaseOptions{})
	return fields{"units": released.Units}, err
}

func (c sdkClient) explainExport(ctx context.Context, p *policySpec) (fields, error) {
	var reasons []string
	for _, err := range c.edge.Keys().List(ctx, p.name, edge.KeyQuery{Select: edge.KeysWithPrevious}) {
		if incomplete, ok := errors.AsType[*edge.IncompleteError](err); ok {
			for _, x := range incomplete.Reasons {
				reasons = append(reasons, x.Reason)
			}
		} else if err != nil {
			return nil, err
		}
	}
	return fields{"incomplete": strings.Join(reasons, " ")}, nil
}

func (c sdkClient) lookUp(ctx context.Context, key string) (map[string]fields, error) {
	statuses, err := c.edge.Keys().LookUp(ctx, key)
	byPolicy := map[string]fields{}
	for _, s := range statuses {
		byPolicy[s.Policy] = fieldsOf(sdkStatus(s))
	}
	return byPolicy, err
}

// sdkChanges converts a change of a record that has no duration.
func sdkChanges(x keyChange) []edge.KeyChange {
	c := edge.KeyChange{Key: x.key, Unset: x.action == unsetAction, Unblock: x.action == unblockAction}
	c.Record = edge.KeyRecord{Plan: x.record.plan, Unlimited: x.record.limit == unlimited, Blocked: x.action == blockAction}
	if x.window > 0 {
		c.Record.Windows = map[string]edge.WindowException{x.windowName(): {Limit: x.record.limit}}
	} else if !c.Record.Unlimited {
		c.Record.Limit = x.record.limit
	}
	if x.period != (span{}) {
		c.Record.PeriodStart, c.Record.PeriodEnd = time.UnixMilli(x.period.start), time.UnixMilli(x.period.end)
	}
	if x.eventTime != 0 {
		c.EventTime = time.UnixMilli(x.eventTime)
	}
	if x.also == nil {
		return []edge.KeyChange{c}
	}
	second := c
	second.Policy = x.also.name
	return []edge.KeyChange{c, second}
}

func (sdkClient) offers(keyChange) bool { return true }

func (c sdkClient) change(ctx context.Context, x keyChange, _ string) (fields, error) {
	keys, name := c.edge.Keys().WithPlan(x.plan), x.policy.name
	if x.eventTime != 0 || x.also != nil {
		_, err := keys.Apply(ctx, name, sdkChanges(x)...)
		return fields{}, err
	}
	switch x.action {
	case setAction:
		return fields{}, keys.Set(ctx, name, x.key, sdkChanges(x)[0].Record)
	case unsetAction:
		return fields{}, keys.Unset(ctx, name, x.key)
	case blockAction:
		return fields{}, keys.Block(ctx, name, x.key, x.duration)
	case unblockAction:
		return fields{}, keys.Unblock(ctx, name, x.key)
	case topUpAction:
		options := edge.TopUpOptions{Reference: x.reference, Window: x.windowName()}
		return adjustmentFields(keys.TopUpWith(ctx, name, x.key, x.amount, options))
	case revokeAction:
		return adjustmentFields(keys.RevokeTopUp(ctx, name, x.key, x.reference))
	case resetAction:
		return fields{}, keys.Reset(ctx, name, x.key)
	case refundAction:
		options := edge.RefundOptions{Reference: x.reference, ChargedAt: time.UnixMilli(x.chargedAt), Now: x.chargedAt == 0}
		return adjustmentFields(keys.Refund(ctx, name, x.key, x.amount, options))
	}
	return nil, fmt.Errorf("unknown action %q", x.action)
}

func adjustmentFields(a edge.Adjustment, err error) (fields, error) {
	return fieldsOf(adjustment{a.Amount, a.ToBalance, a.Repeated, a.Revoked, a.WindowEnded, max(0, a.CorrectedPeriodEnd.UnixMilli())}), err
}
