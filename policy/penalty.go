package policy

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/escrow"
)

// readBlockFor reads the key blockFor of the policy p.
func (m section) readBlockFor(p *Policy) escrow.Millis {
	e := m.find("blockFor")
	if e == nil {
		return 0
	}
	m.checkUnit(e)
	decimal, unit, _ := splitDuration(e.node.value)
	ms, ok := exactMillis(decimal, unit)
	switch {
	case !p.acceptsWindows():
		m.reject(e.line, m.at.to(e.key), onlyPlainOrMeter)
	case !ok:
		m.reject(e.node.line, m.at.to(e.key), "got %v: must be a duration such as 15m, from 1ms to %s",
			&e.node, formatDuration(escrow.MaxPeriod))
	}
	return ms
}

// checkBlockFor returns an error if BlockFor is out of range, or does not apply to p.
func (p *Policy) checkBlockFor() error {
	switch {
	case p.BlockFor < 0 || p.BlockFor > escrow.MaxPeriod:
		return fmt.Errorf("blockFor %d ms is outside [0, %d]", p.BlockFor, escrow.MaxPeriod)
	case p.BlockFor > 0 && !p.acceptsWindows():
		return errors.New("blockFor " + onlyPlainOrMeter)
	}
	return nil
}
