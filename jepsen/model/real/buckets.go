package real

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Buckets: strict checks under a strategy without fixed windows, while an operator changes the key. The
// period is so long that no unit is replenished during a run. The world therefore knows the units in use
// exactly, and every decision must equal that of a plain counter.
var bucketChanging = engine{
	name:     "buckets",
	kinds:    []kind{{"check a bucket", "check by choice #"}, changeKeyKind},
	newState: func(s *state) engineState { return &buckets{plain: plain{s}} },
}

const (
	checkBucket = firstOwn + iota
	changeBucketKey
)

// bucketPeriod is the period of the policy, in ms. It is divisible by all small limits.
const bucketPeriod = 42 * 24 * 3600 * 1000

// bucketStrategies are the values of World.Strategy.
var bucketStrategies = []strategy.Name{strategy.GCRA, strategy.TokenBucket, strategy.SlidingWindow, strategy.SlidingWindowLog}

type buckets struct {
	plain
	// encoded is the key's state in the state machine. It is empty if the key has none.
	encoded []byte
	// inUse is the world's own account of the units that were admitted and not given back.
	inUse escrow.Credits
}

func (r *buckets) begin() {}

func (r *buckets) policy(limit int, _ clock.Millis) policy.Policy {
	return ratePolicy(r.w.Strategy, limit, bucketPeriod)
}

// ratePolicy returns a policy of one of bucketStrategies, whose burst is its limit.
func ratePolicy(name strategy.Name, limit int, period clock.Millis) policy.Policy {
	n := float64(limit)
	rate := strategy.Params{Name: name, Limit: n, Period: float64(period)}
	switch rate.Name {
	case strategy.GCRA, strategy.TokenBucket:
		rate.Burst = n
	case strategy.SlidingWindow:
		rate.Buckets = 2
	}
	return policy.Policy{Name: policyName, Strategy: rate.Name, Rate: rate, MaxKeys: 10}
}

// changes reports false, because only the key's own limit changes in this engine.
func (r *buckets) changes(change) bool { return false }

func (r *buckets) serialize(f *codec) {
	f.bytes(&r.encoded)
	num(f, &r.inUse)
}

func (r *buckets) serializeStored(*codec, int)          {}
func (r *buckets) serializeClient(*codec, int)          {}
func (r *buckets) describeClient(*strings.Builder, int) {}
func (r *buckets) normalise()                           {}
func (r *buckets) sweepable() bool                      { return false }
func (r *buckets) applied(*entry) error                 { return nil }
func (r *buckets) check() error                         { return nil }
func (r *buckets) counts() counts                       { return counts{admitted: int(r.inUse)} }
func (r *buckets) describe(b *strings.Builder)          { fmt.Fprintf(b, " in use=%d", r.inUse) }

func (r *buckets) actions(dst []model.Action) []model.Action {
	if !r.canFinishBatch() {
		return dst
	}
	for k := range r.w.Debits {
		dst = append(dst, choice{place: k}.of(checkBucket))
	}
	return r.keyActions(dst, changeBucketKey)
}

func (r *buckets) do(kind uint8, c choice) error {
	if kind == checkBucket {
		return r.decide(escrow.Credits(r.w.Debits[c.place]))
	}
	a := r.keyOptions[c.place]
	res, err := r.changeKey(a)
	if err == nil && a.verb == topUp {
		if !errors.Is(res.Err, fsm.ErrUnsupported) {
			return fmt.Errorf("Buckets: a top-up is not refused as unsupported: %+v", res)
		}
		return nil
	}
	if err := cmp.Or(err, res.Err); err != nil {
		return fmt.Errorf("%s: %w", a.verb, err)
	}
	switch a.verb {
	case reset, resetNow:
		r.inUse = 0
	case refund:
		r.inUse = max(0, r.inUse-a.amount)
	}
	return nil
}

// decide proposes a strict check, and compares its decision with the world's account.
func (r *buckets) decide(cost escrow.Credits) error {
	res, err := r.propose(fsm.NewCheck(policyName, int64(cost), budgetKey))
	if err := cmp.Or(err, res.Err); err != nil {
		return fmt.Errorf("Check: %w", err)
	}
	want, limit := strategy.ReasonNone, r.keyLimit()
	switch {
	case r.operator.asked.blocked:
		want = strategy.ReasonBlocked
	case cost > limit:
		want = strategy.ReasonTooLarge
	case r.inUse+cost > limit:
		want = strategy.ReasonLimit
	}
	d := res.Decisions[0]
	if d.Reason != want || d.Allowed != (want == strategy.ReasonNone) {
		return fmt.Errorf("Buckets: a cost of %d with %d of %d in use is decided %+v, want the reason %v", cost, r.inUse, limit, d, want)
	}
	if d.Allowed {
		r.inUse += cost
	}
	return nil
}

func (r *buckets) show(img *fsm.Image) { showRateState(img, r.encoded) }

// showRateState adds the key's encoded rate state, which may be empty, to an image.
func showRateState(img *fsm.Image, encoded []byte) {
	img.Policies[0].StatesID = partID
	img.RateStates = sized(img.RateStates, 1)
	x := &img.RateStates[0]
	*x = fsm.RateStateImage{StatesID: partID, Key: budgetKey, Exists: len(encoded) > 0, State: append(x.State[:0], encoded...)}
}

func (r *buckets) take(img *fsm.Image) error {
	r.encoded = append(r.encoded[:0], img.RateStates[0].State...)
	return nil
}
