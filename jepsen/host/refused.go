package host

import (
	"context"
	"errors"
)

// StartExpectingRefusal begins a life that should end by itself before it listens, since the
// program refuses what it finds, and returns the last line that it printed. A process
// that listens after all is left running, and the line is empty.
func (p *Process) StartExpectingRefusal(ctx context.Context) (line string, err error) {
	l, err := p.start(1)
	if err != nil {
		return "", err
	}
	_, err = p.AwaitListening(ctx)
	if errors.Is(err, ErrNotRunning) {
		p.log.mu.Lock()
		defer p.log.mu.Unlock()
		return p.log.last, nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	l.maybe-- // from now on its end is a surprise
	return "", err
}
