package cli

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// demoUsers is the number of ordinary users in each region of a demo. Each sends one request a second.
const demoUsers = 20

// newUserInterval is the time between two new users in each region of a demo. Each sends one request.
const newUserInterval = 200 * time.Millisecond

// userCounts counts requests of users. It is safe for concurrent use.
type userCounts struct{ admitted, refused atomic.Int64 }

func (c *userCounts) add(isAdmitted bool) {
	if isAdmitted {
		c.admitted.Add(1)
	} else {
		c.refused.Add(1)
	}
}

// take formats the counts, as in "19 of 20", and resets them.
func (c *userCounts) take() string {
	admitted := c.admitted.Swap(0)
	return fmt.Sprintf("%d of %d", admitted, admitted+c.refused.Swap(0))
}

// sendUserTraffic sends the requests of one ordinary user in the region r until ctx is done.
func (t *regionDemo) sendUserTraffic(ctx context.Context, l *edge.Limiter, r *demoRegion, key string) {
	for next := time.Now().Add(rand.N(time.Second)); ; next = next.Add(time.Second) {
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Until(next)):
		}
		wasRootDown := t.isRootDown.Load()
		d, err := l.Check(ctx, key, 1)
		if err != nil && ctx.Err() != nil {
			return
		}
		t.tally.countDecision(key, &d, err)
		r.users.add(d.Allowed)
		if wasRootDown && t.isRootDown.Load() {
			t.withoutRoot.add(d.Allowed)
		}
	}
}

// newUserPolicy returns the name of the first policy that has a fallback, or else that of the demo's policy.
func newUserPolicy(policies []policy.Policy, ofDemo *policy.Policy) string {
	for _, p := range policies {
		if p.Fallback != nil {
			return p.Name
		}
	}
	return ofDemo.Name
}

// sendNewUsers sends the requests of new users in the region r until ctx is done.
func (t *regionDemo) sendNewUsers(ctx context.Context, l *edge.Limiter, r *demoRegion) {
	var checks sync.WaitGroup
	defer checks.Wait()
	for n, arrivals := 0, time.Tick(newUserInterval); ; n++ {
		select {
		case <-ctx.Done():
			return
		case <-arrivals:
		}
		checks.Go(func() {
			wasCutOff := r.isCutOff()
			d, err := l.Check(ctx, fmt.Sprintf("new-%s-%d", r.name, n), 1)
			if err != nil && ctx.Err() != nil {
				return
			}
			r.newUsers.add(d.Allowed)
			if d.Allowed && d.Fallback {
				t.byFallback.Add(1)
			}
			if d.Fallback || wasCutOff && r.isCutOff() {
				t.newWhileCutOff.add(d.Allowed)
			}
		})
	}
}

// isCutOff reports whether the region has found its parent to be unreachable.
func (r *demoRegion) isCutOff() (isUnreachable bool) {
	r.query(func(m *fsm.Machine) { isUnreachable = m.Parent().Unreachable })
	return isUnreachable
}

// setRootDown kills all nodes of the root, or starts them again, unless they are in that state already.
func (d *demo) setRootDown(isDown bool) (err error) {
	d.restarting.Lock()
	defer d.restarting.Unlock()
	if d.isRootDown.Load() == isDown {
		return nil
	}
	d.isRootDown.Store(false)
	for _, m := range d.cluster.members {
		if !isDown {
			err = errors.Join(err, d.cluster.kill(m), d.cluster.start(m))
			continue
		}
		// NB: devCluster.kill would hold up the view for seconds, because it waits for the node's calls in flight.
		m.mu.Lock()
		m.server.Kill()
		m.mu.Unlock()
	}
	d.isRootDown.Store(isDown)
	return err
}
