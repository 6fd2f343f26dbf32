package workload

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// A Shop is an application that charges its customers under ShopPolicies through the Go SDK, and keeps its own books. It also loses and
// delays some of its own messages, so that every run has repeated undos and attempts that arrive after their undo.
type Shop struct {
	// Name must be unique in the run. All customers but one are the shop's own, so a killed shop leaves few others' charges in doubt.
	Name   string
	Seed   uint64
	Record *history.Writer
	// Root has the addresses of the root's nodes, which take the top-ups. A region may not forward those.
	Root []string

	edge *edge.Edge
	// undos and charges count the calls of those methods, to choose the ones that are disturbed.
	undos, charges atomic.Int64
	delayed        sync.WaitGroup
}

const (
	// Each of shopWorkers makes one request at a time, after a pause of up to shopPause.
	shopWorkers, shopPause = 4, 200 * time.Millisecond
	// A fourth of the requests have a timeout of up to shortTimeout, which often ends in flight. The others have longTimeout.
	shortTimeout, longTimeout = 20 * time.Millisecond, 3 * time.Second
	// settleTime is for how long a shop that must end still tries to settle its reservations.
	settleTime = 15 * time.Second
	// The response to one in loseEveryUndo undos is lost. One in delayEveryCharge unary charges fails, and arrives chargeDelay later.
	loseEveryUndo, delayEveryCharge, chargeDelay = 4, 8, 300 * time.Millisecond
)

// Run serves customers until ctx ends, and then closes its edge, which finishes the undos. It adds interceptors to cfg.
func (s *Shop) Run(ctx context.Context, cfg edge.Config) error {
	customers, err := s.registerCustomers(ctx, cfg)
	if err != nil {
		return err
	}
	log := cfg.Logger
	cfg.Logger = slog.New(&undoFailures{log.Handler(), s})
	cfg.DialOptions = append(cfg.DialOptions, grpc.WithChainUnaryInterceptor(s.intercept))
	s.edge, err = edge.Open(context.WithoutCancel(ctx), cfg)
	if err != nil {
		return err
	}
	settling, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	var work sync.WaitGroup
	for i := range shopWorkers {
		random := rand.New(rand.NewPCG(s.Seed, uint64(9000+i)))
		work.Go(func() {
			for ; ctx.Err() == nil; wait(ctx, time.Duration(random.Int64N(int64(shopPause)))) {
				s.sell(ctx, settling, customers[random.IntN(len(customers))], random)
			}
		})
	}
	<-ctx.Done()
	defer time.AfterFunc(settleTime, stop).Stop()
	work.Wait()
	s.delayed.Wait()
	if err := s.edge.Close(); err != nil {
		log.Warn("the edge could not finish its undos", "err", err) // undoFailures has recorded each of them.
	}
	return nil
}

// registerCustomers returns the keys of the shop's customers, once each has a balance or ctx has ended.
func (s *Shop) registerCustomers(ctx context.Context, cfg edge.Config) ([]string, error) {
	cfg.Addresses = s.Root
	keys, err := edge.OpenKeys(cfg)
	if err != nil {
		return nil, err
	}
	// The balance of the last customer runs out, so that some requests are denied.
	customers := []string{"shared", s.Name + "-large", s.Name + "-small"}
	for i, units := range []int64{1_000_000, 1_000_000, 60} {
		s.Record.Book(history.BookEntry{Kind: history.Purchased, Policy: balancePolicy, Key: customers[i], Units: units})
		for ctx.Err() == nil && keys.TopUp(ctx, balancePolicy, customers[i], units, "first-payment") != nil {
			wait(ctx, shopPause)
		}
	}
	return customers, keys.Close()
}

// sell makes one request of a random kind. settling bounds the settlement of a reservation.
func (s *Shop) sell(ctx, settling context.Context, key string, random *rand.Rand) {
	timeout := longTimeout
	if random.IntN(4) == 0 {
		timeout = time.Duration(1 + random.Int64N(int64(shortTimeout)))
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	l, cost := s.edge.Limiter([]string{allowancePolicy, reportsPolicy}[random.IntN(2)]), 1+random.Int64N(5)
	book := func(kind history.BookKind, units int64) {
		s.Record.Book(history.BookEntry{Kind: kind, Policy: l.Policy(), Key: key, Units: units})
	}
	book(history.Requested, cost)
	switch random.IntN(6) {
	case 0:
		if c, _ := l.CheckUndoable(ctx, key, cost); c.Allowed && random.IntN(2) == 0 {
			c.Keep()
			book(history.Served, cost)
		} else {
			_, _ = c.Undo(ctx) // The edge goes on after an error, and logs an undo that fails for good.
		}
	case 1:
		if l.Wait(context.WithValue(ctx, latestRequestID{}, new(string)), key, cost) == nil {
			book(history.Served, cost)
		}
	case 2:
		r, _ := l.Reserve(ctx, key, cost, edge.ReserveOptions{})
		if !r.Parts[0].Allowed {
			return
		}
		used := 1 + random.Int64N(cost)
		for r.Settle(settling, used) != nil {
			wait(settling, shopPause)
			if settling.Err() != nil {
				book(history.Abandoned, cost)
				return
			}
		}
		book(history.Served, used)
		book(history.Unused, cost-used)
	case 3:
		other := otherPolicy(l.Policy())
		s.Record.Book(history.BookEntry{Kind: history.Requested, Policy: other, Key: key, Units: 1})
		d, _ := edge.CheckAll(ctx,
			edge.Part{Limiter: l, Key: key, Cost: cost}, edge.Part{Limiter: s.edge.Limiter(other), Key: key, Cost: 1})
		if d.Allowed {
			book(history.Served, cost)
			s.Record.Book(history.BookEntry{Kind: history.Served, Policy: other, Key: key, Units: 1})
		}
	default:
		if l.Allow(ctx, key, cost) {
			book(history.Served, cost)
		}
	}
}

// otherPolicy returns the policy of the second part of a stack, which has the cost 1.
func otherPolicy(first string) string {
	if first == allowancePolicy {
		return reportsPolicy
	}
	return allowancePolicy
}

// latestRequestID is the key of a *string in the context of a wait. The SDK sends a wait again under a new ID after a late turn, and
// the cluster can charge each of those IDs.
type latestRequestID struct{}

// bookParts records one entry for each part of a request.
func (s *Shop) bookParts(kind history.BookKind, req *tkcoordv1.ChargeRequest) {
	for _, p := range req.Parts {
		s.Record.Book(history.BookEntry{Kind: kind, Policy: p.Policy, Key: p.Key, Units: p.Cost})
	}
}

// intercept is a grpc.UnaryClientInterceptor that records undos, and disturbs some undos and charges.
func (s *Shop) intercept(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	switch req := req.(type) {
	case *tkcoordv1.UndoRequest:
		if err := invoke(ctx, method, req, reply, conn, opts...); err != nil {
			return err
		}
		if s.undos.Add(1)%loseEveryUndo == 0 {
			return errResponseLost
		}
		outcome := reply.(*tkcoordv1.UndoResponse).Outcome
		s.bookParts(history.Undone, req.Charge)
		if outcome == tkcoordv1.UndoOutcome_UNDO_OUTCOME_GIVEN_BACK && !req.Charge.Undoable {
			s.bookParts(history.Recovered, req.Charge)
		}
		return nil
	case *tkcoordv1.ChargeRequest:
		if id, ok := ctx.Value(latestRequestID{}).(*string); ok {
			if *id != "" && *id != req.RequestId {
				s.bookParts(history.Requested, req)
			}
			*id = req.RequestId
		}
		if s.charges.Add(1)%delayEveryCharge == 0 {
			return s.delayCharge(ctx, method, req, conn, invoke, opts)
		}
	}
	return invoke(ctx, method, req, reply, conn, opts...)
}

// delayCharge acts like a network that holds a request until chargeDelay after its attempt has timed out.
func (s *Shop) delayCharge(
	ctx context.Context, method string, req *tkcoordv1.ChargeRequest,
	conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts []grpc.CallOption,
) error {
	for _, o := range opts {
		if o, ok := o.(grpc.PeerCallOption); ok { // The SDK takes a call without a peer for one that was never sent.
			o.PeerAddr.Addr = &net.TCPAddr{}
		}
	}
	late := proto.CloneOf(req)
	<-ctx.Done()
	s.delayed.Go(func() {
		time.Sleep(chargeDelay)
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
		defer cancel()
		_ = invoke(ctx, method, late, new(tkcoordv1.ChargeResponse), conn) // Nobody waits for the response.
	})
	return status.FromContextError(ctx.Err()).Err()
}

// undoFailures is a slog.Handler that records the undos that the SDK logs as failed.
type undoFailures struct {
	slog.Handler
	shop *Shop
}

// Enabled implements slog.Handler.
func (h *undoFailures) Enabled(ctx context.Context, level slog.Level) bool {
	return level >= slog.LevelWarn || h.Handler.Enabled(ctx, level)
}

// WithAttrs implements slog.Handler.
func (h *undoFailures) WithAttrs(attrs []slog.Attr) slog.Handler {
	return &undoFailures{h.Handler.WithAttrs(attrs), h.shop}
}

// Handle implements slog.Handler.
func (h *undoFailures) Handle(ctx context.Context, r slog.Record) error {
	if strings.HasPrefix(r.Message, "cannot undo a request") {
		e := history.BookEntry{Kind: history.Abandoned}
		for a := range r.Attrs {
			switch a.Key {
			case "policy":
				e.Policy = a.Value.String()
			case "key":
				e.Key = a.Value.String()
			case "cost":
				e.Units = a.Value.Int64()
			}
		}
		h.shop.Record.Book(e)
		// The message names only the first part, so the request may have been a stack. Requested keeps the books balanced if it was not.
		for _, kind := range []history.BookKind{history.Requested, history.Abandoned} {
			h.shop.Record.Book(history.BookEntry{Kind: kind, Policy: otherPolicy(e.Policy), Key: e.Key, Units: 1})
		}
	}
	return h.Handler.Handle(ctx, r)
}
