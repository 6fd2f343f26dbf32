package edge

import "github.com/tkcoord/tkcoord/internal/edgehook"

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

func (hooks) Refresh(e *Edge) { e.refresh() }

func (hooks) Held(l *Limiter, key string) int64 { return l.heldCredits(key) }

func (hooks) Return(l *Limiter, key string) { l.returnCredits(key) }

func (hooks) ShrinkWhenScarce(b Batch) Batch {
	b.shrinkWhenScarce = true
	return b
}

func (hooks) NewDelegator(cfg Config) (edgehook.Delegator, error) { return newDelegator(cfg) }

func (hooks) NewSteps(cfg Config, seed uint64) (*Edge, edgehook.Steps, error) {
	return newSteps(cfg, seed)
}
