package workload

import (
	"context"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strconv"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// PublicLoad configures clients that call the public contract through all nodes. A call without an
// idempotency key is not retried, even if its outcome is unknown. All clients use the same keys.
type PublicLoad struct {
	Clients int `json:"clients"` // that check, debit and reserve
	Rate    int `json:"rate"`    // calls per second and client
	Keys    int `json:"keys"`    // of each policy
	// Calls lists the calls that the clients make. A call that is listed more often is made more
	// often.
	Calls []PublicCall `json:"calls,omitempty"`
	// IdempotentPolicies lists policies of which every other call that counts has an idempotency key.
	IdempotentPolicies []string `json:"once,omitempty"`
	// Hog is a policy with windows of hogWindow, "" for none. Half of the clients want all of it as one
	// tenant. Others come in the second half of each window.
	Hog string `json:"hog,omitempty"`

	// Reserved lists policies without fixed windows, under which one more client makes reservations.
	Reserved []string `json:"reserved,omitempty"`
	// Shadow, if it is not nil, adds a client that checks stacks with a part in shadow mode.
	Shadow *ShadowLoad `json:"shadow,omitempty"`

	// UserPolicies lists the policies under which each region has ordinary users; see users.go. It needs two regions.
	UserPolicies []string `json:"user_policies,omitempty"`
	// Visits lists the requests that new users send at every site; see visitors.go. It excludes UserPolicies.
	Visits []VisitLoad `json:"visits,omitempty"`

	Holders int `json:"holders"` // of slots
	// SlotPolicies are the policies that they take slots of.
	SlotPolicies []string `json:"slotPolicies,omitempty"`

	Waiters int `json:"waiters,omitempty"` // for permits, with the SDK
	// Queues are the policies that they want permits of.
	Queues []string `json:"queues,omitempty"`
	// PermitReservers is the number of clients that reserve permits together with units; see withReservedPermits.
	PermitReservers int `json:"permit_reservers,omitempty"`
}

// A PublicCall is one kind of call. Each call has an amount between 1 and MaxAmount.
type PublicCall struct {
	Method    history.Method `json:"method"`
	Policy    string         `json:"policy"`
	MaxAmount int64          `json:"most"`
}

func runPublic(ctx context.Context, r *program) error {
	var endpoints []publicEndpoint
	reserver := &Reserver{Record: r.record, Random: rand.New(rand.NewPCG(r.Seed, 5000)), Policies: r.Public.Reserved}
	for i := range r.Public.Keys {
		reserver.Keys = append(reserver.Keys, keyName(i))
	}
	for _, a := range r.Addresses {
		conn, err := r.dial(a)
		if err != nil {
			return err
		}
		defer func(c *grpc.ClientConn) { _ = c.Close() }(conn) // nothing is under way
		charges := tkcoordv1.NewChargesClient(conn)
		endpoints = append(endpoints, publicEndpoint{
			a, throttlekitv1.NewRateLimiterClient(conn), throttlekitv1.NewFleetClient(conn), charges,
		})
		reserver.Nodes = append(reserver.Nodes, charges)
	}
	r.started()
	var work sync.WaitGroup
	if len(reserver.Policies) > 0 {
		work.Go(func() { reserver.Run(ctx, 50*time.Millisecond) })
	}
	if r.Public.Shadow != nil {
		work.Go(func() { r.checkShadowStacks(ctx, endpoints, rand.New(rand.NewPCG(r.Seed, 6000))) })
	}
	if r.Public.Waiters > 0 {
		e, err := r.openEdgeWithoutLeases(ctx)
		if err != nil {
			return err
		}
		defer e.Close()
		for i := range r.Public.Waiters {
			work.Go(func() { r.queueUp(ctx, e, rand.New(rand.NewPCG(r.Seed, uint64(4000+i)))) })
		}
	}
	for i := range r.Public.PermitReservers {
		p := &permitReserver{program: r, random: rand.New(rand.NewPCG(r.Seed, uint64(4500+i))), name: fmt.Sprint(r.Client, "/", i)}
		work.Go(func() { p.run(ctx) })
	}
	for i := range r.Public.Clients + r.Public.Holders {
		c := &caller{program: r, endpoints: endpoints, lane: i, random: rand.New(rand.NewPCG(r.Seed, uint64(3000+i)))}
		if i < r.Public.Clients {
			work.Go(func() { c.work(ctx) })
		} else {
			work.Go(func() { c.holdSlots(ctx) })
		}
	}
	defer work.Wait()
	if len(r.Public.Visits) > 0 {
		return r.serveVisitors(ctx, endpoints)
	}
	if len(r.Public.UserPolicies) > 0 {
		return r.serveOrdinaryUsers(ctx, endpoints)
	}
	return nil
}

// A publicEndpoint is one node.
type publicEndpoint struct {
	address string
	limiter throttlekitv1.RateLimiterClient
	fleet   throttlekitv1.FleetClient
	charges tkcoordv1.ChargesClient
}

// A caller makes one call at a time.
type caller struct {
	*program
	endpoints []publicEndpoint
	lane      int
	named     int // calls with an idempotency key so far
	random    *rand.Rand
}

func (c *caller) work(ctx context.Context) {
	t := time.NewTicker(time.Second / time.Duration(c.Public.Rate))
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.C:
		}
		if c.Public.Hog != "" && c.lane < c.Public.Clients/2 {
			c.call(c.hog())
			continue
		}
		what := c.Public.Calls[c.random.IntN(len(c.Public.Calls))]
		call := history.Public{Method: what.Method, Policy: what.Policy, Amount: 1 + c.random.Int64N(what.MaxAmount)}
		for n := 1; n > 0; n-- {
			call.Keys = append(call.Keys, keyName(c.random.IntN(c.Public.Keys)))
			if len(call.Keys) == 1 && what.Method == history.CheckMany {
				n += c.random.IntN(3)
			}
		}
		c.call(call)
	}
}

// hogWindow is long enough for a busy cluster to sweep all that has ended in half of it.
const hogWindow = 4 * time.Second

// hog returns a call for up to 20 units as the tenant that wants all, or for one as a tenant that comes late.
// The cluster clock follows the machine's.
func (c *caller) hog() history.Public {
	call := history.Public{Method: history.Check, Policy: c.Public.Hog, Keys: []string{keyName(0)}, Amount: 1 + c.random.Int64N(20)}
	if time.Duration(time.Now().UnixNano())%hogWindow >= hogWindow/2 && c.random.IntN(4) == 0 {
		call.Keys[0], call.Amount = keyName(1+c.random.IntN(2)), 1
	}
	return call
}

// call makes a call through some node and records it. The reply is nil unless the cluster
// responded.
func (c *caller) call(call history.Public) *history.PublicReply {
	if call.Method != history.Peek && slices.Contains(c.Public.IdempotentPolicies, call.Policy) && c.random.IntN(2) == 0 {
		c.named++
		call.IdempotencyKey = fmt.Sprintf("%s/%d/%d", c.Client, c.lane, c.named)
	}
	d := c.endpoints[c.random.IntN(len(c.endpoints))]
	op := c.record.Call(history.Call{Kind: history.KindPublic, Lane: c.lane, Target: d.address, Public: &call})
	ret := c.try(d, &call)
	if call.IdempotencyKey != "" {
		c.callWithRetry(&call, &ret)
	}
	ret.Op = op
	c.record.Return(ret)
	return ret.Public
}

// retryTimeout is how long a call with an idempotency key is repeated: above an election.
const retryTimeout = 5 * time.Second

// callWithRetry retries a call with an idempotency key at other nodes until one responds. Some
// calls are sent again after their response, as if it had been lost. A denial is not stored, so it does not settle the
// outcome of an earlier attempt, which may still be admitted.
func (c *caller) callWithRetry(call *history.Public, ret *history.Return) {
	doubt := ret.Outcome == history.Info
	for end := time.Now().Add(retryTimeout); ret.Public == nil && time.Now().Before(end); {
		time.Sleep(time.Duration(c.random.IntN(50)) * time.Millisecond)
		*ret = c.try(c.endpoints[c.random.IntN(len(c.endpoints))], call)
		doubt = doubt || ret.Outcome == history.Info
	}
	final := ret.Public != nil && !ret.Public.IsDenial() && !slices.ContainsFunc(ret.Public.Decisions, isProvisional)
	switch {
	case !final && doubt:
		ret.Outcome, ret.Public = history.Info, nil // whatever was said last
	case final && c.random.IntN(3) == 0:
		if again := c.try(c.endpoints[c.random.IntN(len(c.endpoints))], call).Public; again != nil && !reflect.DeepEqual(again,
			ret.Public) {
			ret.Public.Other = again
		}
	}
}

// isProvisional reports whether d may be the denial of a call that could not wait for a recall. The cluster
// does not store such a denial, so another attempt of the call may still take effect.
func isProvisional(d strategy.Decision) bool {
	return d.Reason == strategy.ReasonLeasedElsewhere || d.Reason.Undecided()
}

// try sends a call to a node once.
func (c *caller) try(d publicEndpoint, call *history.Public) history.Return {
	// NB: a call that has begun is finished when the program ends.
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, reason.IndexHeader, "1")
	if call.IdempotencyKey != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, reason.IdempotencyHeader, call.IdempotencyKey)
	}
	var header metadata.MD
	reply, err := d.call(ctx, call, grpc.Header(&header))
	ret := history.Return{At: history.Now(), Outcome: publicOutcome(call.Method, err)}
	switch {
	case err != nil:
		ret.Error = err.Error()
	case !decided(header, reply):
		ret.Outcome, ret.Error = history.Info, "the node made up an answer"
	case reply.Local && reply.Decisions[0].Reason == strategy.ReasonLeasedElsewhere && slices.Contains(c.Public.UserPolicies, call.Policy):
		ret.Outcome, ret.Error = history.Info, "the home had no time left to ask the root"
	default:
		ret.Public = reply
	}
	return ret
}

// publicOutcome classifies how a call ended. What nodes repeat by themselves may
// have had an effect although they say that nobody leads.
func publicOutcome(m history.Method, err error) history.Outcome {
	o := outcome(err)
	if o == history.Fail && (m == history.Release || m == history.Heartbeat) {
		return history.Info
	}
	return o
}

// decided records which entry decided the call, and reports whether the call was decided at all. A
// response from a node's fail mode has no timestamp.
func decided(header metadata.MD, r *history.PublicReply) bool {
	index, now := header.Get(reason.IndexHeader), header.Get(reason.ClockHeader)
	if len(index) == 0 && len(r.Decisions) == 1 && r.Decisions[0].ResetAt != 0 && !r.Decisions[0].Reason.Undecided() {
		r.Local = true
		return true
	}
	if len(index) != 1 || len(now) != 1 {
		return false
	}
	var err, cerr error
	var ms int64
	r.Index, err = strconv.ParseUint(index[0], 10, 64)
	ms, cerr = strconv.ParseInt(now[0], 10, 64)
	r.Clock = escrow.Millis(ms)
	return err == nil && cerr == nil
}

func (d *publicEndpoint) call(ctx context.Context, call *history.Public, opt grpc.CallOption) (*history.PublicReply, error) {
	r := &history.PublicReply{}
	key := ""
	if len(call.Keys) > 0 {
		key = call.Keys[0]
	}
	switch call.Method {
	case history.Check:
		res, err := d.limiter.Check(ctx, &throttlekitv1.CheckRequest{Policy: call.Policy, Key: key, Cost: call.Amount}, opt)
		return withDecisions(r, res.GetDecision()), err
	case history.CheckMany:
		res, err := d.limiter.CheckMany(ctx, &throttlekitv1.CheckManyRequest{Policy: call.Policy, Keys: call.Keys, Cost: call.Amount}, opt)
		return withDecisions(r, res.GetDecisions()...), err
	case history.Peek:
		res, err := d.limiter.Peek(ctx, &throttlekitv1.PeekRequest{Policy: call.Policy, Key: key}, opt)
		return withDecisions(r, res.GetDecision()), err
	case history.Debit:
		res, err := d.limiter.Debit(ctx, &throttlekitv1.DebitRequest{Policy: call.Policy, Key: key, Tokens: call.Amount}, opt)
		return withDecisions(r, res.GetDecision()), err
	case history.Reserve:
		res, err := d.fleet.Reserve(ctx, &throttlekitv1.ReserveRequest{
			Policy: call.Policy,
			Caller: &throttlekitv1.Caller{Domain: key},
			Wants:  call.Amount,
		}, opt)
		l := res.GetLease()
		r.Granted, r.Limit, r.End = escrow.Credits(l.GetCapacity()), escrow.Credits(l.GetLimit()), escrow.Millis(l.GetExpiryMs())
		return r, err
	case history.Admit:
		res, err := d.limiter.Admit(ctx, &throttlekitv1.AdmitRequest{Policy: call.Policy, Key: key}, opt)
		r.Lease, r.Expires, r.Axis = res.GetLeaseId(), escrow.Millis(res.GetLeaseExpiresAt()), res.GetBindingAxis()
		return withDecisions(r, res.GetDecision()), err
	case history.Release:
		_, err := d.limiter.Release(ctx, &throttlekitv1.ReleaseRequest{LeaseId: key, Dropped: call.Dropped}, opt)
		return r, err
	case history.Heartbeat:
		res, err := d.limiter.Heartbeat(ctx, &throttlekitv1.HeartbeatRequest{LeaseIds: call.Keys}, opt)
		r.Live, r.Reclaimed, r.Expires = res.GetLiveIds(), res.GetReclaimedIds(), escrow.Millis(res.GetNextDeadline())
		return r, err
	}
	return nil, fmt.Errorf("nobody calls %s", call.Method)
}

func withDecisions(r *history.PublicReply, all ...*throttlekitv1.Decision) *history.PublicReply {
	for _, d := range all {
		r.Decisions = append(r.Decisions, wire.DecisionFromProto(d))
	}
	return r
}
