package host

import (
	"context"
	"errors"
)

// StartExpectingRefusal starts the process, which is expected to refuse to run and to exit before
// it listens. It returns the last line that the process printed. If the process does listen, it is
// left running, and the line is empty.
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
