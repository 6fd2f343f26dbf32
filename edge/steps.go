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
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/edgehook"
)

// steps implements edgehook.Steps: it lets a simulation drive an edge that has no goroutines, and
// deliver the edge's exchanges itself.
type steps struct {
	edge *Edge
	// batch is the exchange in flight, or nil.
	batch *exchangeBatch
	// retryAt is when the backoff after a failed exchange ends, on the edge's clock.
	retryAt clock.Nanos
	// waits has the checks that are waiting for a lease response, oldest first.
	waits []stepCheck
}

// A stepCheck is a simulated check that is waiting for a lease response.
type stepCheck struct {
	key     *Key
	waiter  *waiter
	decided func(Decision, error)
}

func newSteps(cfg Config, seed uint64) (*Edge, edgehook.Steps, error) {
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

func (s *steps) Check(policy, key string, n int64, decided func(allowed bool, err error)) {
	l := s.edge.Limiter(policy)
	k, err := l.Key(key)
	if err != nil {
		decided(l.recordDenial(), err)
		return
	}
	s.try(k, max(n, 1), FromCredits, func(d Decision, err error) { decided(d.Allowed, err) })
}

// try is one iteration of the loop in Key.check. Instead of waiting, it adds the check to s.waits.
func (s *steps) try(k *Key, n int64, from Source, decided func(Decision, error)) {
	at := s.edge.now()
	if left, ok := k.spend(at, n); ok {
		decided(k.decision(at, true, from, left), nil)
		return
	}
	if d, known, err := k.cachedDecision(at, n, from); known {
		decided(d, err)
		return
	}
	w := k.addWaiter(escrow.Credits(n))
	if w == nil { // The key was evicted concurrently, so look it up again.
		again, err := k.limiter.key(k.name)
		if err != nil {
			decided(k.errorDecision(err))
			return
		}
		s.try(again, n, from, decided)
		return
	}
	s.waits = append(s.waits, stepCheck{k, w, decided})
}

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
	s.resumeChecks() // An edge that was replaced ends its waiting checks without an exchange.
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
	s.resumeChecks()
	return err
}

// resumeChecks continues the waiting checks that the edge has woken.
func (s *steps) resumeChecks() {
	waits := s.waits
	s.waits = nil
	for _, c := range waits {
		select {
		case err := <-c.waiter.done:
			if err != nil {
				c.decided(c.key.errorDecision(err))
				continue
			}
			s.try(c.key, int64(c.waiter.n), FromExchange, c.decided)
		default:
			s.waits = append(s.waits, c)
		}
	}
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
