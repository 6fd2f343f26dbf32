package frontends

import (
	"context"
	"encoding/json"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/server/journal"
)

// A biller is a client with the operations that concern the bills of all keys of a policy.
type biller interface {
	// release releases the assumed usage, and returns the field "units".
	release(context.Context, *policySpec) (fields, error)
	// explainExport returns the field "incomplete": the reasons, separated by spaces, why the list of ended periods is incomplete.
	explainExport(context.Context, *policySpec) (fields, error)
}

// billingAPIs are the APIs whose clients implement biller.
var billingAPIs = []api{httpAPI, sdkAPI}

// assumedUsage takes Fleet leases, which nobody reports as used, and releases all but the last one before the month ends.
var assumedUsage = directedCase{
	[]*policySpec{newPolicy("quota", monthlyQuota, 20).withFleetLeases()},
	func(w *world, keys ...subject) {
		s := keys[0]
		for _, via := range billingAPIs {
			w.charge(w.through(via), check(2, s))
			w.takeFleetLease(s, 5)
			w.viewEverywhere(s)
			w.release(w.at(via), s)
			w.viewEverywhere(s)
		}
		w.takeFleetLease(s, 3)
		w.viewEndedMonth(s, "assumed")
	},
}

// journaledUsage spends an allowance and then credits through every front end, and compares the journal and the export with that.
var journaledUsage = directedCase{
	newPaidPlan(),
	func(w *world, keys ...subject) {
		allowance, balance := keys[0], keys[1]
		w.change(w.through(httpAPI), keyChange{action: topUpAction, subject: balance, amount: 100, reference: "payment"})
		for _, via := range w.frontEnds {
			if q := check(1, allowance); w.canSend(via, q) {
				w.charge(call{via: via}, q)
			}
		}
		got := map[string]int64{}
		for _, text := range w.root.Journal() {
			var line journal.Line
			if err := json.Unmarshal([]byte(text), &line); err != nil {
				w.fatalf("the journal has the line %s: %v", text, err)
			}
			if line.Kind == "charge" {
				got[line.Policy] -= line.Amount // The amount of a charge is negative.
			}
		}
		want := w.ref.status(allowance)
		if want.Drawn == 0 || got[allowance.policy.name] != want.Used || got[balance.policy.name] != want.Drawn {
			w.fatalf("the journal's charges add up to %v, want %d used and %d drawn units", got, want.Used, want.Drawn)
		}
		w.viewEndedMonth(allowance, "")
	},
}

func (p *policySpec) withFleetLeases() *policySpec {
	p.fleetLeases = true
	return p
}

// takeFleetLease leases units of s, which must fit, from the Fleet service.
func (w *world) takeFleetLease(s subject, units int64) {
	w.catchUp()
	req := &throttlekitv1.ReserveRequest{Policy: s.policy.name, Caller: &throttlekitv1.Caller{Domain: s.key}, Wants: units}
	res, err := throttlekitv1.NewFleetClient(w.root.Conn()).Reserve(w.t.Context(), req)
	if err != nil || res.Lease.GetCapacity() != units {
		w.fatalf("a Fleet lease of %d units: got %v, %v", units, res, err)
	}
	w.logf("a Fleet lease of %d units of %v", units, s)
	c := w.ref.key(s.keyID).counts[0]
	c.used, c.assumed = c.used+units, c.assumed+units
}

// release releases the assumed usage of a policy under which only s has any.
func (w *world) release(via *frontEnd, s subject) {
	w.catchUp()
	w.logf("release %s through %v", s.policy.name, via)
	c := w.ref.key(s.keyID).counts[0]
	got, err := via.client.(biller).release(w.t.Context(), s.policy)
	w.compare(observation{via: via, operation: "release", subject: s}, got, err, fields{"units": c.assumed})
	c.used, c.assumed, c.released = c.used-c.assumed, 0, c.released+c.assumed
}

// viewEndedMonth waits for the end of the month, and compares all views of s and the export of its policy with the reference.
func (w *world) viewEndedMonth(s subject, wantIncomplete string) {
	w.sleep(time.Until(w.start.Add(-calendarOffset + time.Second)))
	w.viewEverywhere(s)
	for _, name := range billingAPIs {
		via := w.at(name)
		w.viewList(via, s.policy, keysWithPrevious, keyNames)
		got, err := via.client.(biller).explainExport(w.t.Context(), s.policy)
		w.compare(observation{via: via, operation: "export", subject: s}, got, err, fields{"incomplete": wantIncomplete})
	}
}
