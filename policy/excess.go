package policy

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/strategy"
)

// readMaxExcess reads the key maxExcess into p, if the key applies to p.
func (m section) readMaxExcess(p *Policy) {
	if p.Serves(Stack) && m.find("maxExcess") != nil {
		p.BoundsExcess, p.MaxExcess = true, escrow.Credits(m.whole("maxExcess", 0, strategy.MaxCost, 0))
	}
}

// checkMaxExcess returns an error if MaxExcess is out of range, or does not apply to p.
func (p *Policy) checkMaxExcess() error {
	switch {
	case p.MaxExcess < 0 || p.MaxExcess > strategy.MaxCost:
		return fmt.Errorf("maxExcess %d is outside [0, %d]", p.MaxExcess, int64(strategy.MaxCost))
	case p.MaxExcess != 0 && !p.BoundsExcess:
		return errors.New("MaxExcess needs BoundsExcess")
	case p.BoundsExcess && !p.Serves(Stack):
		return errors.New("maxExcess does not apply to a concurrency limit or a domain")
	}
	return nil
}
