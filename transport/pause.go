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
	var landed chan struct{}
	if p.flying > 0 {
		if p.landed == nil {
			p.landed = make(chan struct{})
		}
		landed = p.landed
	}
	p.mu.Unlock()
	if landed == nil {
		return nil
	}
	select {
	case <-landed:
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

// land counts a batch that was taken off the queue as settled.
func (p *Proposer) land() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.flying--
	if p.flying == 0 && p.landed != nil {
		close(p.landed)
		p.landed = nil
	}
}
