package transport

import (
	"context"
	"fmt"
)

// pause stops proposing commands and waits until those under way are settled.
// What arrives meanwhile waits, and is refused if leadership ends. So no
// command is on its way through raft while leadership is handed over: its
// outcome would be unknown. Call resume after it, also if it fails because ctx
// ended.
func (p *Proposer) pause(ctx context.Context) error {
	p.mu.Lock()
	p.paused = true
	var drained chan struct{}
	if p.inFlight > 0 {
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

func (p *Proposer) isPaused() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.paused
}

// finishBatch counts a batch that was taken off the queue as settled.
func (p *Proposer) finishBatch() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.inFlight--
	if p.inFlight == 0 && p.drained != nil {
		close(p.drained)
		p.drained = nil
	}
}
