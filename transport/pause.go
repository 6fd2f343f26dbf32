package transport

import (
	"context"
	"fmt"
)

// pause stops proposing commands and waits until the batch in flight has completed. Commands
// that arrive during the pause stay queued, and are refused if leadership ends. A leadership
// transfer uses pause so that no command is in flight, because the outcome of such a command would
// be unknown. The caller must call resume, even if pause fails because ctx ended.
func (p *Proposer) pause(ctx context.Context) error {
	p.mu.Lock()
	p.paused = true
	var drained chan struct{}
	if p.inFlight {
		if p.drained == nil {
			p.drained = make(chan struct{})
		}
		drained = p.drained
	}
	p.mu.Unlock()
	if drained == nil {
		return nil
	}
	select {
	case <-drained:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("commands are still under way: %w", context.Cause(ctx))
	}
}

// resume ends a pause.
func (p *Proposer) resume() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.paused = false
	p.signal()
}

// takeEmptyBatch records that a tick is in flight, unless there is a pause, and reports whether it did. A pause
// must wait for a tick too, because the target of a transfer needs every entry.
func (p *Proposer) takeEmptyBatch() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.inFlight = !p.paused
	return p.inFlight
}

// finishBatch records that the batch from takeBatch or takeEmptyBatch is no longer in flight, and wakes pause.
func (p *Proposer) finishBatch() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.inFlight = false
	if p.drained != nil {
		close(p.drained)
		p.drained = nil
	}
}
