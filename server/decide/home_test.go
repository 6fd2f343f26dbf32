package decide

import (
	"context"
	"testing"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/strategy"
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
		d := New(Config{Catalog: s, Replica: s, Cluster: renewingHome{s}, Recorder: s})
		d.UseCredits(s)
		if got := verdict(t, d, parse(name)); got != "admitted" {
			t.Errorf("the request under the policy %s is %s, want it admitted by the root", name, got)
		}
	}
}

// Near the end of a window, a home and the root may be in different windows.
func TestUsageAtHomeCountsOnlyInItsWindow(t *testing.T) {
	_, d := newScript(false)
	q, err := d.accept(parse("root"))
	if err != nil {
		t.Fatal(err)
	}
	for endAtHome, want := range map[int64]int64{60_000: 9, 120_000: 4, 180_000: 9} {
		got := []strategy.Decision{{Allowed: true, Remaining: 9, RemainingIsEstimate: true, ResetAt: 120_000}}
		q.addUsageAtHome(got, []strategy.Decision{{Allowed: true, Remaining: 5, ResetAt: endAtHome}})
		if got[0].Remaining != want || got[0].ResetAt != 120_000 {
			t.Errorf("the home's window ends at %d: got %+v, want %d remaining until 120000", endAtHome, got[0], want)
		}
	}
}
