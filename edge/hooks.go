package edge

import (
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge/internal/hook"
)

func init() { hook.Hooks = hooks{} }

// hooks gives the server and the simulators access to features that applications do not use. It
// implements EdgeHooks of package edge/embedded, which documents the methods.
type hooks struct{}

func (hooks) WithExchange(cfg Config, exchange hook.ExchangeFunc) Config {
	cfg.exchange = exchange
	return cfg
}

func (hooks) DivideKeys(cfg Config) Config {
	cfg.divideKeys = true
	return cfg
}

func (hooks) WithNotices(cfg Config, f hook.NoticeFunc) Config {
	cfg.onNotice = f
	return cfg
}

func (hooks) LinkOf(e *Edge) hook.Link { return link{e} }

func (hooks) Refresh(e *Edge) { e.probeCluster() }

func (hooks) ApplyNotices(e *Edge, m *tkcoordv1.WatchResponse) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.applyLeaseNotices(m)
}

func (hooks) ClearBatch(l *Limiter) { l.batch.Store(nil) }

func (hooks) SetPeriod(l *Limiter, window, refillTime clock.Millis) {
	l.windowMillis.Store(int64(window))
	l.refillMillis.Store(int64(refillTime))
}

func (hooks) Preview(p Part) (Decision, bool) {
	if k, at := p.Limiter.keys.find(p.Key), p.Limiter.edge.now(); k != nil && int64(k.held(at)) >= p.Cost {
		d := k.localDecision(at)
		d.ChargedAt = time.Time{}
		return d, true
	}
	return Decision{}, false
}

func (hooks) Spend(p Part) (Decision, bool) {
	if k, at := p.Limiter.keys.find(p.Key), p.Limiter.edge.now(); k != nil && k.spend(at, p.Cost) {
		return k.localDecision(at), true
	}
	return Decision{}, false
}

func (hooks) SpendAll(parts []Part) []Decision {
	s, e := make(stack, 0, 4), parts[0].Limiter.edge
	for _, p := range parts {
		s = append(s, charge{Part: p, key: p.Limiter.keys.find(p.Key)})
	}
	defer s.putBack()
	at := e.now()
	if !s.setAsideCredits(at) {
		return nil
	}
	s.commit(at)
	v, _ := s.result() // No part has an error.
	return v.Parts
}

func (hooks) RecordAdmission(parts []Part, decisions []Decision) {
	s := make(stack, 0, 4)
	for i, p := range parts {
		s = append(s, charge{Part: p, Decision: decisions[i]})
	}
	s.countDecisions(0, false)
}

func (hooks) RecordShortDeadline(p Part) { p.Limiter.recordShortDeadline(p.Key, p.Cost) }

func (hooks) CorrectRemaining(p Part, d Decision, age time.Duration) int64 {
	p.Limiter.correctRemaining(p.Key, &d, p.Limiter.edge.now()-clock.Nanos(age))
	return d.Remaining
}

func (hooks) NewSteps(cfg Config, seed uint64) (*Edge, hook.Steps, error) {
	return newSteps(cfg, seed)
}
