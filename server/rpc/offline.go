package rpc

import (
	"fmt"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/transport"
)

// An Offline answers exchanges as a cluster does, in this process: with its state
// machine, but without a log, a network and a time of its own. Each exchange is an entry. It is for
// simulations. Not safe for concurrent use.
type Offline struct {
	// For a region: Asker is that of wire.Postpone, Drawn is as in transport.Agent, and Term is that of its
	// entries. They are zero at a root.
	Asker wire.Asker
	Drawn func(clock.Millis, []fsm.Draw)
	Term  uint64

	machine *fsm.Machine
	stamp   func() clock.Millis
}

// NewOffline returns a cluster with an id, default settings and these policies. stamp is the
// cluster clock. It fails if a policy is not valid.
func NewOffline(id string, stamp func() clock.Millis, policies ...policy.Policy) (*Offline, error) {
	o := &Offline{machine: fsm.New(), stamp: stamp}
	for _, c := range []fsm.Command{fsm.Genesis{ClusterID: id, Settings: fsm.DefaultSettings()}, fsm.Policies{Put: policies}} {
		if _, err := o.Apply(c); err != nil {
			return nil, err
		}
	}
	return o, nil
}

// Apply executes a command in an entry of its own. The error is that of the result.
func (o *Offline) Apply(c fsm.Command) (*transport.Applied, error) {
	if err := c.Validate(); err != nil {
		return nil, err
	}
	b := fsm.Batch{Term: o.Term}
	b.Add(c)
	out, err := o.machine.Apply(o.machine.Index()+1, b.Seal(o.stamp(), 1), true)
	if err != nil {
		return nil, fmt.Errorf("apply: %w", err)
	}
	if len(out.Draws) > 0 {
		o.Drawn(out.Now, out.Draws)
	}
	return &transport.Applied{Result: out.Results[0], Index: out.Index, Now: out.Now}, out.Results[0].Err
}

// Exchange is the call of the Edge service. Its errors are those of the state machine.
func (o *Offline) Exchange(req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	cmd, err := wire.ExchangeCommand(req, o.notice())
	if err != nil {
		return nil, err
	}
	a, err := o.Apply(cmd)
	if err != nil {
		return nil, err
	}
	res := wire.ExchangeResponse(req, wireApplied(a), o.notice())
	wire.Postpone(o.Asker, req, res)
	return res, nil
}

// RegionExchange is Exchange of the Region service.
func (o *Offline) RegionExchange(req *tkcoordv1.RegionExchangeRequest) (*tkcoordv1.RegionExchangeResponse, error) {
	cmd, err := wire.RegionExchangeCommand(req, o.notice())
	if err != nil {
		return nil, err
	}
	a, err := o.Apply(cmd)
	if err != nil {
		return nil, err
	}
	return wire.RegionExchangeResponse(req, wireApplied(a), o.notice()), nil
}

func (o *Offline) notice() wire.Cluster {
	m := o.machine
	return wire.Cluster{ID: m.ClusterID(), Recovery: m.Recovery(), PolicyVersion: m.PolicyVersion(), Rates: m.Rates()}
}

// Commit is Apply without the result. With Query and Now it makes a federation.Log.
func (o *Offline) Commit(c fsm.Command) error {
	_, err := o.Apply(c)
	return err
}

// Query calls f with the state, for reading.
func (o *Offline) Query(f func(*fsm.Machine)) { f(o.machine) }

// Now reads the cluster clock.
func (o *Offline) Now() clock.Millis { return o.stamp() }
