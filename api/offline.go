package api

import (
	"fmt"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/transport"
)

// An Offline answers exchanges as a cluster does, in this process: with its state
// machine, but without a log, a network and a time of its own. Each exchange is an entry. It is for
// simulations. Not safe for concurrent use.
type Offline struct {
	machine *fsm.Machine
	stamp   func() clock.Millis
}

// NewOffline returns a cluster with default settings and these policies. stamp is the
// cluster clock. It fails if a policy is not valid.
func NewOffline(stamp func() clock.Millis, policies ...policy.Policy) (*Offline, error) {
	o := &Offline{machine: fsm.New(), stamp: stamp}
	for _, c := range []fsm.Command{fsm.Genesis{ClusterID: "offline", Settings: fsm.DefaultSettings()}, fsm.Policies{Put: policies}} {
		if _, err := o.apply(c); err != nil {
			return nil, err
		}
	}
	return o, nil
}

func (o *Offline) apply(c fsm.Command) (*transport.Applied, error) {
	if err := c.Validate(); err != nil {
		return nil, err
	}
	var b fsm.Batch
	b.Add(c)
	out, err := o.machine.Apply(o.machine.Index()+1, b.Seal(o.stamp(), 1), true)
	if err != nil {
		return nil, fmt.Errorf("apply: %w", err)
	}
	return &transport.Applied{Result: out.Results[0], Index: out.Index, Now: out.Now}, out.Results[0].Err
}

// Exchange is the call of the Edge service. Its errors are those of the state machine.
func (o *Offline) Exchange(req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	a, err := o.apply(ExchangeOf(req))
	if err != nil {
		return nil, err
	}
	m := o.machine
	now := &transport.Notice{ClusterID: m.ClusterID(), Recovery: m.Recovery(), PolicyVersion: m.PolicyVersion(), Rates: m.Settings().Rates}
	return ResponseTo(req, a, now), nil
}
