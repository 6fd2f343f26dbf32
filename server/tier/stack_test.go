package tier

import (
	"errors"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/policy"
)

func TestCheckAll(t *testing.T) {
	team, user := leased(10, time.Minute, policy.Tier{Batch: 10}), windows(3, time.Minute)
	user.Name = "user"
	inCluster(t, func(t *testing.T, c *cluster) {
		node := c.tier("n1")
		for i, r := range []struct {
			user     Part
			cost     int64 // to the team
			down     error
			allowed  bool
			binding  int
			left     int64 // of the team
			commands int   // so far
		}{
			{Part{Key: "ann", Cost: 2, Local: true}, 1, nil, true, 0, 9, 0},
			{Part{Key: "ann", Cost: 2, Local: true}, 1, nil, false, 0, 9, 0},
			{Part{Key: "bob", Cost: 2}, 1, nil, true, 0, 8, 1},
			{Part{Key: "bob", Cost: 2}, 1, nil, false, 0, 8, 2},
			{Part{Key: "cat", Cost: 1}, 1, errDown, false, 0, 0, 2},
			{Part{Key: "cat", Cost: 1}, 9, nil, false, 1, 8, 2},
			{Part{Key: "cat", Cost: 2}, 8, nil, true, 1, 0, 3},
		} {
			c.SetFailure(r.down)
			r.user.Policy = &user
			v, err := node.CheckAll(t.Context(), []Part{r.user, {Policy: &team, Key: "red", Cost: r.cost}})
			if _, n := c.counts(); !errors.Is(err, r.down) || n != r.commands ||
				err == nil && (v.Decision().Allowed != r.allowed || v.Binding != r.binding || v.Parts[1].Remaining != r.left) {
				t.Errorf("request %d: %+v, %v after %d commands", i, v, err, n)
			}
		}
		// An edge rejects an empty key, so this check goes through the log.
		if v, err := node.CheckAll(t.Context(), []Part{{Policy: &team, Cost: 4}}); err != nil || v.Decision().Remaining != 6 {
			t.Errorf("%+v, %v", v, err)
		}
	}, team, user)
}
