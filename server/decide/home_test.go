package decide

import (
	"context"
	"testing"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A renewingHome is a region whose log waits for the renewal of every key, which does not come in time.
type renewingHome struct{ *script }

func (renewingHome) Execute(_ context.Context, r *Request) (Result, error) {
	if r.NoWait {
		return Result{}, fsm.ErrForward
	}
	return Result{Decisions: []strategy.Decision{{Reason: strategy.ReasonLeasedElsewhere}}, Wait: new(fsm.Wait)}, nil
}

func (renewingHome) AwaitRecall(_ context.Context, _ *Request, waiting Result) (Result, error) {
	return waiting, nil
}

// A node that has just restarted may know neither the policy nor that its region is a home.
func TestLaggingNodeDoesNotDenyDuringRenewal(t *testing.T) {
	for _, name := range []string{"missing", "federated-root"} {
		s := new(script)
		d := New(Config{Catalog: s, View: s, Cluster: renewingHome{s}, Node: renewingHome{s}, Recorder: s})
		d.UseCredits(s)
		if got := verdict(t, d, parse(name)); got != "admitted" {
			t.Errorf("the request under the policy %s is %s, want it admitted by the root", name, got)
		}
	}
}
