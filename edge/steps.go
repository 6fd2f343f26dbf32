package edge

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"math/rand/v2"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge/internal/hook"
	"github.com/tkcoord/tkcoord/escrow"
)

// steps implements hook.Steps: it lets a simulation drive an edge that has no goroutines, and
// deliver the edge's exchanges itself.
type steps struct {
	edge *Edge
	// batch is the exchange in flight, or nil.
	batch *exchangeBatch
	// retryAt is when the backoff after a failed exchange ends, on the edge's clock.
	retryAt clock.Nanos
}

func newSteps(cfg Config, seed uint64) (*Edge, hook.Steps, error) {
	cfg.Addresses, cfg.TLS, cfg.TLSFiles, cfg.TokenFile = nil, nil, TLSFiles{}, ""
	cfg.exchange = func(context.Context, *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
		return nil, errors.New("the caller of Steps must deliver the exchanges")
	}
	if err := cfg.Validate(); err != nil {
		return nil, nil, fmt.Errorf("edge in steps: %w", err)
	}
	e, name := newEdge(cfg), fnv.New64a()
	_, _ = name.Write([]byte(cfg.EdgeID)) // never fails
	e.randN = rand.New(rand.NewPCG(name.Sum64(), seed)).Int64N
	e.randomBits = rand.NewPCG(seed, name.Sum64()).Uint64
	e.holder.Incarnation = e.newIncarnation()
	e.deterministic = true
	return e, &steps{edge: e}, nil
}

func (s *steps) Check(policy, key string, n int64, decided func(allowed bool, reason Reason, err error)) *hook.StrictCheck {
	request, sentAt := stack{{Part: Part{Limiter: s.edge.Limiter(policy), Key: key, Cost: n}}}, s.edge.now()
	finish := func() { decided(request[0].Allowed, request[0].Reason, request[0].err) }
	if request.decideLocally(s.edge) {
		finish()
		return nil
	}
	check := &hook.StrictCheck{Request: new(tkcoordv1.ChargeRequest), Complete: func(res *tkcoordv1.BatchResult, err error) {
		if errors.Is(err, ErrUnavailable) {
			s.edge.probeCluster()
		}
		request.applyResult(res, err, sentAt)
		finish()
	}}
	check.Request.Parts = request.toProto()
	return check
}

func (s *steps) Notify(m *tkcoordv1.WatchResponse) { hooks{}.ApplyNotices(s.edge, m) }

// Next and Complete together are one iteration of Edge.run.
func (s *steps) Next() (req *tkcoordv1.ExchangeRequest, idle time.Duration) {
	e := s.edge
	if s.batch != nil {
		return nil, time.Hour
	}
	if pause := s.retryAt - e.now(); pause > 0 {
		return nil, time.Duration(pause)
	}
	s.batch = e.beginAttempt()
	if s.batch == nil {
		return nil, e.idleTime()
	}
	return s.batch.req, 0
}

func (s *steps) Complete(sentAt clock.Nanos, res *tkcoordv1.ExchangeResponse, err error) error {
	e, b := s.edge, s.batch
	s.batch = nil
	if err == nil {
		err = validateResponse(b.req, res)
	}
	err = e.endAttempt(b, res, err, sentAt-e.origin, false)
	if err != nil {
		s.retryAt = e.now() + clock.Nanos(e.backoff())
	}
	return err
}

func (s *steps) Holder() escrow.Holder { return s.edge.holder }

func (s *steps) Lease(policy, key string) (h escrow.Holding, deadline clock.Nanos) {
	k := s.edge.Limiter(policy).keys.find(key)
	if k == nil || k.lease.Load() == nil {
		return escrow.Holding{}, 0
	}
	l := k.lease.Load()
	return l.Holding(), l.Deadline() + s.edge.origin
}
