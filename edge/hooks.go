package edge

import (
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/edgehook"
)

func init() { edgehook.Hooks = hooks{} }

// hooks gives the server and the simulators access to features that applications do not use. It
// implements EdgeHooks of package internal/private, which documents the methods.
type hooks struct{}

func (hooks) WithExchange(cfg Config, exchange edgehook.ExchangeFunc) Config {
	cfg.exchange = exchange
	return cfg
}

func (hooks) DivideKeys(cfg Config) Config {
	cfg.divideKeys = true
	return cfg
}

func (hooks) Refresh(e *Edge) { e.probeCluster() }

func (hooks) ApplyRecalls(e *Edge, m *tkcoordv1.WatchResponse) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.applyRecalls(m)
}

func (hooks) ClearBatch(l *Limiter) { l.batch.Store(nil) }

func (hooks) Held(l *Limiter, key string) int64 {
	if k := l.keys.find(key); k != nil {
		return int64(k.held(l.edge.now()))
	}
	return 0
}

func (hooks) Preview(p Part) (Decision, bool) {
	k, at := p.Limiter.keys.find(p.Key), p.Limiter.edge.now()
	if k != nil && int64(k.held(at)) >= p.Cost {
		return k.localDecision(at), true
	}
	if denial := k.findDenial(at, p.Cost); denial != nil {
		return k.repeatDenial(denial, at), true
	}
	return Decision{}, false
}

func (hooks) DecideLocally(parts []Part, decisions []Decision) bool {
	s, err := newStack(make(stack, 0, 4), parts)
	if err != nil || !s.decideLocally(s[0].Limiter.edge) {
		return false
	}
	for i := range s {
		if s[i].err != nil {
			return false
		}
		decisions[i] = s[i].Decision
	}
	return true
}

func (hooks) RecordDecisions(parts []Part, decisions []Decision, sentAt clock.Nanos, cache bool) {
	s := make(stack, 0, 4)
	for i, p := range parts {
		s = append(s, charge{Part: p, Decision: decisions[i]})
	}
	s.recordDecisions(sentAt-parts[0].Limiter.edge.origin, cache)
	for i := range s {
		decisions[i] = s[i].Decision
	}
}

func (hooks) NewDelegator(cfg Config) (edgehook.Delegator, error) { return newDelegator(cfg) }

func (hooks) NewSteps(cfg Config, seed uint64) (*Edge, edgehook.Steps, error) {
	return newSteps(cfg, seed)
}
