package workload

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/policyproto"
)

// AdminLoad configures a client that changes policies and keys while they are in use.
type AdminLoad struct {
	Every    time.Duration   `json:"every"`
	Policies []policy.Policy `json:"policies"` // as they were in the beginning
	// Churn deletes policies and recreates them, beside changing limits. Periods are
	// lengths of windows that it gives them, none to leave these.
	Churn   bool            `json:"churn,omitempty"`
	Periods []escrow.Millis `json:"periods,omitempty"`
	// Keys is the number of keys of each policy that are changed through the Keys service, twice as
	// often as the policies.
	Keys int `json:"keys,omitempty"`
}

func runAdmin(ctx context.Context, r *program) error {
	var endpoints []tkcoordv1.AdminClient
	keys := &KeyOperator{Record: r.record, Lane: 1, Random: rand.New(rand.NewPCG(r.Seed, 2001)), Policies: r.Admin.Policies}
	for i := range r.Admin.Keys {
		keys.Keys = append(keys.Keys, keyName(i))
	}
	for _, a := range r.Addresses {
		conn, err := r.dial(a)
		if err != nil {
			return err
		}
		defer func(c *grpc.ClientConn) { _ = c.Close() }(conn) // nothing is under way
		endpoints = append(endpoints, tkcoordv1.NewAdminClient(conn))
		keys.Nodes = append(keys.Nodes, tkcoordv1.NewKeysClient(conn))
	}
	o := &operator{program: r, random: rand.New(rand.NewPCG(r.Seed, 2000)), endpoints: endpoints, policies: slices.Clone(r.Admin.Policies)}
	r.started()
	var work sync.WaitGroup
	defer work.Wait()
	if len(keys.Keys) > 0 {
		work.Go(func() { keys.Run(ctx, r.Admin.Every/2) })
	}
	t := time.NewTicker(r.Admin.Every)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			o.restore()
			return nil
		case <-t.C:
		}
		o.change()
	}
}

// An operator changes policies; it is the only one who does.
type operator struct {
	*program
	random    *rand.Rand
	endpoints []tkcoordv1.AdminClient
	policies  []policy.Policy // as they should be
}

// change changes one policy.
func (o *operator) change() {
	i := o.random.IntN(len(o.policies))
	p := &o.policies[i]
	base := o.Admin.Policies[i].Limit
	switch what := o.random.IntN(10); {
	case !o.Admin.Churn || what < 4:
		p.Limit = max(1, base*escrow.Credits(2+o.random.IntN(14))/10) // a fifth to one and a half
	case what < 7 && len(o.Admin.Periods) > 0:
		p.Cadence.Period = o.Admin.Periods[o.random.IntN(len(o.Admin.Periods))]
	default: // gone for a moment, so that it comes back over its own windows
		o.apply(nil, []string{p.Name})
	}
	o.apply([]policy.Policy{*p}, nil)
}

// restore ends with the policies of the beginning.
func (o *operator) restore() { o.apply(o.Admin.Policies, nil) }

// apply makes one change through some node. One with an unknown outcome is left:
// the next change says how the policy should be, too.
func (o *operator) apply(put []policy.Policy, drop []string) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()
	req := &tkcoordv1.ApplyPoliciesRequest{Delete: drop, ForgetUsage: []string{"*"}}
	changes := &history.PolicyChanges{Limits: make(map[string]escrow.Credits), Delete: drop}
	for _, p := range put {
		req.Put = append(req.Put, policyproto.ToProto(p))
		changes.Limits[p.Name] = p.Limit
	}
	i := o.random.IntN(len(o.endpoints))
	op := o.record.Call(history.Call{Kind: history.KindPolicies, Target: o.Addresses[i], Policies: changes})
	res, err := o.endpoints[i].ApplyPolicies(ctx, req)
	ret := history.Return{Op: op, At: history.Now(), Outcome: outcome(err)}
	if err != nil {
		ret.Error = err.Error()
	} else {
		ret.Version = res.Version
	}
	o.record.Return(ret)
}
