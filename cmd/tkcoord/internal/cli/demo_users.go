package cli

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

// demoUsers is the number of ordinary users in each region of a demo. Each sends one request a second.
const demoUsers = 20

// userCounts counts requests of ordinary users. It is safe for concurrent use.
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

// setRootDown kills all nodes of the root, or starts them again, unless they are in that state already.
func (d *demo) setRootDown(isDown bool) (err error) {
	d.restarting.Lock()
	defer d.restarting.Unlock()
	if d.isRootDown.Load() == isDown {
		return nil
	}
	change := d.cluster.start
	if isDown {
		change = d.cluster.kill
	}
	d.isRootDown.Store(false)
	for _, m := range d.cluster.members {
		err = errors.Join(err, change(m))
	}
	d.isRootDown.Store(isDown)
	return err
}
