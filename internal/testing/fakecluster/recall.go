package fakecluster

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
)

// maxParkTime bounds how long a call waits for recalls, as at a node.
const maxParkTime = 2500 * time.Millisecond

// applyAndWait is like Apply, but applies the command again while a recall may reverse its denial. It
// waits for at most limit, and leaves a quarter of the time until the deadline of ctx.
func (c *Cluster) applyAndWait(ctx context.Context, cmd fsm.Command, limit time.Duration) (wire.Applied, error) {
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)*3/4)
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for {
		a, err := c.Apply(cmd)
		if err != nil || a.Result.Wait == nil || !c.awaitProgress(ctx, a) {
			return a, err
		}
	}
}

// awaitProgress blocks until the command of a, whose result has a Wait, should be applied again. It returns
// false if ctx ends first.
func (c *Cluster) awaitProgress(ctx context.Context, a wire.Applied) bool {
	wait := a.Result.Wait
	timeout := time.NewTimer(time.Duration(max(1, wait.Deadline-a.Now)) * time.Millisecond)
	defer timeout.Stop()
	for {
		c.mu.Lock()
		progress, ready := c.recallProgress, false
		if wait.Budget != "" && c.lastWakeup > a.Index {
			available, awaitsAnswers := c.machine.RecallProgress(wait)
			ready = available >= wait.Cost || !awaitsAnswers
		}
		c.mu.Unlock()
		if ready {
			return ctx.Err() == nil
		}
		select {
		case <-progress:
		case <-timeout.C:
			return ctx.Err() == nil
		case <-ctx.Done():
			return false
		}
	}
}

// WatchNotices calls deliver with the recall notices for an edge and the notices of changed keys and policies,
// until ctx ends. Like any message, a notice is subject to the latency, and is lost during an injected failure.
func (c *Cluster) WatchNotices(ctx context.Context, edgeID string, deliver func(*tkcoordv1.WatchResponse)) {
	notices := make(chan *tkcoordv1.WatchResponse, 1024)
	notices <- &tkcoordv1.WatchResponse{RecallsMissed: true, PolicyVersion: c.state().PolicyVersion}
	c.Subscribe(func(_ []byte, out *fsm.Outcome) {
		m := &tkcoordv1.WatchResponse{PolicyVersion: c.state().PolicyVersion, ChangedPolicies: out.ChangedPolicies}
		for _, r := range out.Recalls {
			if r.EdgeID == edgeID {
				m.Recalls = append(m.Recalls, &tkcoordv1.RecallNotice{Policy: r.Policy, Key: r.Key, ReturnCredits: r.Return})
			}
		}
		for _, k := range out.ChangedKeys {
			m.KeyNotices = append(m.KeyNotices, &tkcoordv1.KeyNotice{Policy: k.Policy, Key: k.Key})
		}
		if len(m.Recalls)+len(m.KeyNotices)+len(m.ChangedPolicies) > 0 {
			select {
			case notices <- m:
			default: // The watcher has stopped.
			}
		}
	})
	for {
		select {
		case m := <-notices:
			c.mu.Lock()
			latency, failure := c.latency, c.failure
			c.mu.Unlock()
			select {
			case <-time.After(latency):
			case <-ctx.Done():
				return
			}
			if failure == nil {
				m.ClusterId = c.state().ID
				deliver(m)
			}
		case <-ctx.Done():
			return
		}
	}
}
