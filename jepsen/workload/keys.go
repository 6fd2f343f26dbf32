package workload

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
)

// A KeyOperator changes keys through the Keys service, one at a time, and records each change. It must
// be the only client of its run that changes keys.
type KeyOperator struct {
	Record *history.Writer
	Lane   int
	Random *rand.Rand
	// Nodes has one client for each node. Each attempt goes to a random one.
	Nodes []tkcoordv1.KeysClient
	// Policies and Keys are those that Run chooses from. The policies must count in windows.
	Policies []policy.Policy
	Keys     []string
}

const (
	// keyAttempts is how often a change is sent at most, with one idempotency key.
	keyAttempts = 3
	// keyTimeout is the deadline of one attempt. It leaves a reset the time to wait for a recall.
	keyTimeout = 2 * time.Second
)

// Run makes a random change after each pause of the given length, until ctx ends.
func (o *KeyOperator) Run(ctx context.Context, pause time.Duration) {
	var blocked *history.KeyChange // A block without an end is lifted soon, so that the key keeps its traffic.
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause):
		}
		c := o.drawChange(pause)
		switch {
		case blocked != nil && o.Random.IntN(3) == 0:
			c = history.KeyChange{Policy: blocked.Policy, Key: blocked.Key, Action: history.Unblock}
			blocked = nil
		case blocked == nil && o.Random.IntN(12) == 0:
			c.Action, c.Amount = history.Block, 0
			blocked = &c
		}
		o.Change(ctx, c)
	}
}

// drawChange returns a random change, with an amount of the order of the policy's limit.
func (o *KeyOperator) drawChange(pause time.Duration) history.KeyChange {
	p := &o.Policies[o.Random.IntN(len(o.Policies))]
	c := history.KeyChange{Policy: p.Name, Key: o.Keys[o.Random.IntN(len(o.Keys))]}
	limit := int64(p.Limit)
	switch o.Random.IntN(11) {
	case 0, 1, 2:
		c.Action, c.Amount = history.SetLimit, 1+o.Random.Int64N(2*limit)
	case 3:
		c.Action = history.Unset
	case 4:
		c.Action, c.Amount = history.Block, 1+o.Random.Int64N(3*pause.Milliseconds())
	case 5, 6:
		c.Action, c.Amount = history.TopUp, 1+o.Random.Int64N(limit)/2
	case 7, 8:
		c.Action = history.Reset
	default: // Many refunds are for more than the key has used.
		c.Action, c.Amount = history.Refund, 1+o.Random.Int64N(limit)
	}
	return c
}

// Change makes one change and returns its record. It retries most failed attempts, unless ctx has
// ended, and leaves the outcome of the others unknown. It sends some changes again after their
// response, as if that had been lost.
func (o *KeyOperator) Change(ctx context.Context, c history.KeyChange) history.Return {
	op := o.Record.Call(history.Call{Kind: history.KindKey, Lane: o.Lane, Key: &c})
	ret := history.Return{Op: op, Outcome: history.Info}
	for range keyAttempts {
		adjusted, err := o.send(&c, fmt.Sprint("key-change-", op))
		switch {
		case ret.Outcome == history.OK:
		case err == nil:
			ret.Outcome, ret.Error, ret.Adjusted = history.OK, "", escrow.Credits(adjusted)
		default: // The outcome stays unknown whatever the error is, because an earlier attempt may still arrive.
			ret.Error = err.Error()
		}
		// One in four successes is repeated, and one in four failures is not.
		if draw := o.Random.IntN(4); ctx.Err() != nil || ret.Outcome == history.OK && draw > 0 || ret.Outcome != history.OK && draw == 0 {
			break
		}
	}
	ret.At = o.Record.Now()
	o.Record.Return(ret)
	return ret
}

// send makes one attempt, and returns the amount in the response.
func (o *KeyOperator) send(c *history.KeyChange, idempotencyKey string) (int64, error) {
	ctx, cancel := context.WithTimeout(context.Background(), keyTimeout)
	defer cancel()
	node := o.Nodes[o.Random.IntN(len(o.Nodes))]
	change := &tkcoordv1.KeyChange{Key: c.Key}
	switch c.Action {
	case history.TopUp:
		res, err := node.TopUpKey(ctx, &tkcoordv1.TopUpKeyRequest{
			Policy: c.Policy, Key: c.Key, Amount: c.Amount, IdempotencyKey: idempotencyKey, Reference: idempotencyKey,
		})
		return res.GetAmount(), err
	case history.Reset:
		res, err := node.ResetKey(ctx, &tkcoordv1.ResetKeyRequest{Policy: c.Policy, Key: c.Key, IdempotencyKey: idempotencyKey})
		return res.GetAmount(), err
	case history.Refund:
		res, err := node.RefundKey(ctx, &tkcoordv1.RefundKeyRequest{
			Policy: c.Policy, Key: c.Key, Amount: c.Amount, IdempotencyKey: idempotencyKey, Now: true,
		})
		return res.GetAmount(), err
	case history.SetLimit:
		change.Record = &tkcoordv1.KeyRecord{Limit: &c.Amount}
	case history.Unset:
		change.Unset = true
	case history.Block:
		change.Record, change.BlockForMs = &tkcoordv1.KeyRecord{Blocked: true}, c.Amount
	case history.Unblock:
		change.Unblock = true
	}
	_, err := node.SetKeys(ctx, &tkcoordv1.SetKeysRequest{
		Policy: c.Policy, Changes: []*tkcoordv1.KeyChange{change}, IdempotencyKey: idempotencyKey,
	})
	return 0, err
}
