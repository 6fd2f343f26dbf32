package fsm

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// floodedPolicies has one policy of each kind that can use a sketch. Each admits 20 units at once,
// and 20 units in 10 s.
var floodedPolicies = map[string]string{
	"fixedWindow":      "{strategy: fixedWindow, limit: 20, period: 10s}",
	"quota":            "{limit: 20, period: 10s, anchor: 333}",
	"federated":        "{strategy: fixedWindow, limit: 20, period: 10s, leasing: {}, fleetLeases: true, failOpen: false}",
	"gcra":             "{strategy: gcra, limit: 20, period: 10s}",
	"tokenBucket":      "{strategy: tokenBucket, burst: 20, limit: 2, period: 1s}",
	"leakyBucket":      "{strategy: leakyBucket, limit: 2, period: 1s, maxDelay: 9500ms}",
	"slidingWindow":    "{strategy: slidingWindow, limit: 20, period: 10s, buckets: 8}",
	"slidingWindowLog": "{strategy: slidingWindowLog, limit: 20, period: 10s}",
	"rollingQuota":     "{strategy: slidingWindow, limit: 20, period: 10s}",
	"tokenBudget":      "{limit: 20, period: 10s, overdraft: true}",
	"fleetBudget":      "{limit: 20, period: 10s, overdraft: true}",
}

const floodedLimit, floodedPeriod = 20, 10_000

// forEachFlooded runs test for each of floodedPolicies, with the name "p" and the given maxKeys.
func forEachFlooded(t *testing.T, maxKeys int, test func(*testing.T, policy.Policy)) {
	for name, text := range floodedPolicies {
		p := policiesOfFile(t, "  p: "+text)[0]
		p.MaxKeys = maxKeys
		t.Run(name, func(t *testing.T) { test(t, p) })
	}
}

// spend returns the command that charges cost to a key of p, if the policy allows it.
func spend(p *policy.Policy, key string, cost int64) Command {
	if p.Overdraft {
		return NewDebit(p.Name, key, cost)
	}
	return NewCheck(p.Name, cost, key)
}

func (j *journal) spend(p *policy.Policy, key string, cost int64) strategy.Decision {
	j.t.Helper()
	return j.apply(spend(p, key, cost)).Results[0].Decisions[0]
}

// sweepAll applies enough empty entries for the sweep to visit every record of a small state.
func (j *journal) sweepAll() {
	for range 2 * budgetShards / sweepShards {
		j.apply()
	}
}

// collidingKeys share cells of the smallest full-sized sketch under the zero Secret. The first two
// share all of their cells, and each other key shares two cells with them.
var collidingKeys = []string{"110359", "158136", "5197", "45014", "20381", "228458"}

// A sketchOracle runs a machine whose policy is full beside an exact one with room for all keys.
// The exact machine is charged only what the full one has admitted, and must admit all of that.
type sketchOracle struct {
	t           *rapid.T
	p           policy.Policy
	full, exact *Machine
	now         clock.Millis
	seq         uint64
}

func (o *sketchOracle) key() string { return rapid.SampledFrom(collidingKeys).Draw(o.t, "key") }
func (o *sketchOracle) cost() int64 { return rapid.SampledFrom([]int64{1, 2, 7, 20}).Draw(o.t, "cost") }

func (o *sketchOracle) putPolicy(maxKeys int) {
	p := o.p
	p.MaxKeys = maxKeys
	one(o.t, o.full, o.now, Policies{Put: []policy.Policy{p}})
	p.MaxKeys = policy.MaxMaxKeys
	one(o.t, o.exact, o.now, Policies{Put: []policy.Policy{p}})
}

// admitted charges the exact machine with a cost that the full one has admitted.
func (o *sketchOracle) admitted(key string, cost int64) {
	if d := one(o.t, o.exact, o.now, spend(&o.p, key, cost)).Decisions[0]; !d.Allowed {
		o.t.Fatalf("at %d, %d units of %q were admitted, but the exact decision is %+v", o.now, cost, key, d)
	}
}

func (o *sketchOracle) check(*rapid.T) {
	key, cost := o.key(), o.cost()
	if d := one(o.t, o.full, o.now, spend(&o.p, key, cost)).Decisions[0]; d.Allowed {
		o.admitted(key, cost)
	}
}

func (o *sketchOracle) stack(t *rapid.T) {
	c, needsAny := new(Charge), rapid.Bool().Draw(t, "any")
	for _, key := range rapid.SliceOfNDistinct(rapid.SampledFrom(collidingKeys), 1, 3, rapid.ID).Draw(t, "keys") {
		c.Parts = append(c.Parts, Part{Policy: "p", Key: key, Cost: o.cost(), Alternative: needsAny})
	}
	_, before := o.full.Policies()
	all := one(t, o.full, o.now, c).Decisions
	allowed := needsAny || !slices.ContainsFunc(all, func(d strategy.Decision) bool { return !d.Allowed })
	charged := before[0].Counters.Used
	for i, d := range all {
		if allowed && d.Allowed {
			o.admitted(c.Parts[i].Key, c.Parts[i].Cost)
			charged += escrow.Credits(c.Parts[i].Cost)
		}
	}
	if _, after := o.full.Policies(); after[0].Counters.Used != charged {
		t.Fatalf("%+v got %+v, but %d units are charged instead of %d", c, all, after[0].Counters.Used, charged)
	}
}

func (o *sketchOracle) consume(t *rapid.T) {
	c := incurred([]Part{{Policy: "p", Key: o.key(), Cost: rapid.SampledFrom([]int64{0, 1, 9, 30}).Draw(t, "cost")}})
	if got, want := one(t, o.full, o.now, c).Decisions[0], one(t, o.exact, o.now, c).Decisions[0]; got.Allowed && !want.Allowed {
		t.Fatalf("%+v at %d: got %+v, the exact decision is %+v", c, o.now, got, want)
	}
}

// lease leases credits to a new edge or, under a federated policy, to a Fleet client.
func (o *sketchOracle) lease(t *rapid.T) {
	key, want := o.key(), o.cost()
	o.seq++
	var c Command = &Exchange{
		EdgeID: fmt.Sprint(o.seq), Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: "p", Key: key, Want: escrow.Credits(want)}},
	}
	if o.p.FleetLeases && rapid.Bool().Draw(t, "fleet") {
		c = &FleetLease{Policy: "p", Key: key, Wants: want}
	}
	r, granted := one(t, o.full, o.now, c), escrow.Credits(0)
	if r.FleetGrant != nil {
		granted = r.FleetGrant.Granted
	} else {
		granted = r.Leases[0].Granted
	}
	for range granted { // One at a time, because a token budget would admit any one large debit.
		o.admitted(key, 1)
	}
}

func (o *sketchOracle) checkPeeks(t *rapid.T) {
	for _, key := range collidingKeys {
		got, _ := o.full.Peek("p", key, policy.Requested{}, o.now)
		if want, _ := o.exact.Peek("p", key, policy.Requested{}, o.now); got.Remaining > want.Remaining {
			t.Fatalf("at %d, %q has %+v, but the exact decision is %+v", o.now, key, got, want)
		}
	}
}

func (o *sketchOracle) restore(t *rapid.T) {
	if err := o.full.Check(); err != nil {
		t.Fatal(err)
	}
	v := o.full.Freeze()
	digest := v.Digest()
	o.check(t)
	if v.Digest() != digest {
		t.Fatal("a view has seen a later check")
	}
	v.Release()
	o.full = restored(t, o.full)
}

// TestSketchNeverAdmitsTooMuch checks G1 for keys that share their cells and move between the sketch
// and records, through all commands that charge a key.
func TestSketchNeverAdmitsTooMuch(t *testing.T) {
	forEachFlooded(t, 1, func(t *testing.T, p policy.Policy) {
		t.Parallel()
		property.Check(t, func(t *rapid.T) {
			o := &sketchOracle{t: t, p: p, full: New(), exact: New(), now: 1_700_000_000_000}
			for _, m := range []*Machine{o.full, o.exact} {
				one(t, m, o.now, Bootstrap{ClusterID: "c", Settings: DefaultSettings()})
			}
			o.putPolicy(1)
			actions := map[string]func(*rapid.T){
				"check": o.check, "check again": o.check, "consume": o.consume, "": o.checkPeeks,
				"wait": func(t *rapid.T) {
					o.now += clock.Millis(rapid.SampledFrom([]int64{1, 500, 1250, 4000, 9999}).Draw(t, "ms"))
				},
				"resize": func(t *rapid.T) { o.putPolicy(rapid.SampledFrom([]int{1, 1, 2, 3, 5000}).Draw(t, "maxKeys")) },
			}
			if p.Serves(policy.Check) {
				actions["stack"] = o.stack
			}
			if p.Serves(policy.Lease) {
				actions["lease"] = o.lease
			}
			t.Repeat(actions)
			o.restore(t)
			o.checkPeeks(t)
			o.check(t)
		})
	})
}

// A key that is alone in the sketch gets its whole limit, and no more when room appears.
func TestKeyKeepsItsUsageWhenRoomAppears(t *testing.T) {
	forEachFlooded(t, 1, func(t *testing.T, p policy.Policy) {
		j := newJournal(t, DefaultSettings(), p)
		j.spend(&p, "first", 1)
		for i := range floodedLimit + 1 {
			if i == floodedLimit/2 {
				p.MaxKeys = 2
				j.apply(Policies{Put: []policy.Policy{p}})
			}
			if d := j.spend(&p, "second", 1); d.Allowed != (i < floodedLimit) || d.Overflow != (i < floodedLimit/2) {
				t.Fatalf("request %d: %+v", i+1, d)
			}
		}
	})
}

// With twice maxKeys keys that each use a tenth of their limit, fewer than 1 % of newcomers are
// denied, however long that lasts. Afterwards the sketch is freed.
func TestSketchDeniesFewNewcomers(t *testing.T) {
	// A sketch has the fewest cells per key if maxKeys is a power of two, from 2048 on.
	forEachFlooded(t, keysPerPage<<minSketchLevel, func(t *testing.T, p policy.Policy) {
		t.Parallel()
		j := newJournal(t, DefaultSettings(), p)
		const periods, entries = 6, 64
		var newcomers, denied int
		for entry := range periods * entries {
			cmds := make([]Command, 2*p.MaxKeys/entries)
			for i := range cmds {
				cmds[i] = spend(&p, fmt.Sprint(entry, "/", i), floodedLimit/10)
			}
			// The keys of a period arrive in its first tenth, so that buckets have no time to refill.
			j.now = clock.Millis(1000 + entry/entries*floodedPeriod + entry%entries*floodedPeriod/10/entries)
			for _, r := range j.apply(cmds...).Results {
				if d := r.Decisions[0]; d.Overflow || !d.Allowed {
					newcomers++
				}
				if !r.Decisions[0].Allowed {
					denied++
				}
			}
		}
		_, status := j.m.Policies()
		if newcomers < periods*p.MaxKeys*9/10 || 100*denied >= newcomers || status[0].SketchBytes != int64(64*p.MaxKeys) {
			t.Errorf("%d of %d newcomers were denied by a sketch of %d bytes", denied, newcomers, status[0].SketchBytes)
		}
		j.now += 2*floodedPeriod + floodedPeriod/4
		j.sweepAll()
		if err := j.m.Check(); err != nil || !j.m.Idle() {
			t.Errorf("%d pages are left after the flood: %v", j.m.sketches.pages.Len(), err)
		}
	})
}

// A cell that is never idle forgets old usage all the same.
func TestBusySketchDecays(t *testing.T) {
	forEachFlooded(t, 1, func(t *testing.T, p policy.Policy) {
		j := newJournal(t, DefaultSettings(), p)
		for i := range 200 {
			j.now += floodedPeriod / 5
			j.spend(&p, "first", 2) // This key keeps the only record alive.
			if d := j.spend(&p, "second", 1); !d.Allowed {
				t.Fatalf("request %d of a key that uses a quarter of its limit: %+v", i+1, d)
			}
		}
	})
}

func TestOnMaxKeys(t *testing.T) {
	test := func(t *testing.T, p policy.Policy) {
		for _, p.OnMaxKeys = range []policy.Overflow{policy.Deny, policy.Allow} {
			j, allow := newJournal(t, DefaultSettings(), p), p.OnMaxKeys == policy.Allow
			j.spend(&p, "first", 1)
			if allow && p.Overdraft { // A debit must not be admitted without being counted.
				if err := j.apply(spend(&p, "second", 1)).Results[0].Err; !errors.Is(err, ErrNotCounted) {
					t.Errorf("a debit of a new key: %v", err)
				}
				continue
			}
			for range 3 {
				d := j.spend(&p, "second", floodedLimit)
				if d.Allowed != allow || !d.Overflow || d.Limit != floodedLimit || d.ResetAt == 0 || (d.RetryAfter == 0) != allow {
					t.Errorf("%v: a new key got %+v", p.OnMaxKeys, d)
				}
			}
			if d, err := j.m.Peek("p", "second", policy.Requested{}, 0); err == nil && d.Allowed != allow {
				t.Errorf("%v: Peek = %+v", p.OnMaxKeys, d)
			}
			if d := j.spend(&p, "first", 1); !d.Allowed || d.Overflow {
				t.Errorf("%v: the first key got %+v", p.OnMaxKeys, d)
			}
			_, status := j.m.Policies()
			if c := status[0].Counters; c.OverflowAllowed+c.OverflowDenied != 3 || (c.OverflowDenied == 0) != allow ||
				status[0].SketchBytes != 0 {
				t.Errorf("%v: the counters are %+v, and the sketch has %d bytes", p.OnMaxKeys, c, status[0].SketchBytes)
			}
		}
	}
	forEachFlooded(t, 1, test)
	t.Run("fair", func(t *testing.T) {
		test(t, policiesOfFile(t, "  p: {limit: 20, period: 10s, fairShare: true, maxKeys: 1}")[0])
	})
}

// Two new keys compete for the last record of a policy that denies beyond maxKeys.
func TestStackWithAnOverflowingPartChargesNothing(t *testing.T) {
	forEachFlooded(t, 1, func(t *testing.T, p policy.Policy) {
		if !p.Serves(policy.Check) {
			return
		}
		p.OnMaxKeys = policy.Deny
		j := newJournal(t, DefaultSettings(), p, fixed("other", 5, 1000))
		got := j.apply(&Charge{Parts: []Part{
			{Policy: "other", Key: "k", Cost: 1}, {Policy: "p", Key: "a", Cost: 1}, {Policy: "p", Key: "b", Cost: 1},
		}}).Results[0].Decisions
		if !got[0].Allowed || !got[1].Allowed || got[2].Allowed || !got[2].Overflow || !j.m.Idle() {
			t.Errorf("got %+v and %d records, want a denial by the last part and no record", got, j.m.countKeyStates())
		}
	})
}

// Keys that share all their cells under one secret share none under another.
func TestSecretDecidesWhichKeysCollide(t *testing.T) {
	p := fixed("p", 5, 1000)
	p.MaxKeys = 1
	for _, secret := range []Secret{{}, {1}} {
		j := &journal{t: t, m: New()}
		c := Bootstrap{ClusterID: "c", Secret: secret, Settings: DefaultSettings(), Policies: []policy.Policy{p}}
		j.apply(c, Recover{Generation: 2, To: 1})
		j.now = 100_000
		j.m = restored(t, j.m)
		j.spend(&p, "first", 1)
		j.spend(&p, collidingKeys[0], 5)
		if d := j.spend(&p, collidingKeys[1], 1); d.Allowed != (secret != Secret{}) {
			t.Errorf("with a secret that begins with %d, the second key got %+v", secret[0], d)
		}
		if text := fmt.Sprintf("%+v", c); !strings.Contains(text, "Secret:[secret] ") {
			t.Errorf("the command is printed as %s", text)
		}
	}
}

func restored(t rapid.TB, m *Machine) *Machine {
	t.Helper()
	var b bytes.Buffer
	v := m.Freeze()
	defer v.Release()
	if _, err := v.WriteTo(&b); err != nil {
		t.Fatal(err)
	}
	m, err := Restore(&b)
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// A change that resets all keys also resets those in the sketch, and any other change resets none.
func TestSketchFollowsPolicyChanges(t *testing.T) {
	forEachFlooded(t, 1, func(t *testing.T, p policy.Policy) {
		j := newJournal(t, DefaultSettings(), p)
		j.spend(&p, "first", 1)
		j.spend(&p, "second", floodedLimit)
		p.OnMaxKeys = policy.Allow
		j.apply(Policies{Put: []policy.Policy{p}})
		if d := j.apply(NewCheck(p.Name, 1, "second")).Results[0].Decisions[0]; d.Allowed {
			t.Errorf("after a change of onMaxKeys: %+v", d)
		}
		j.apply(Policies{Delete: []string{"p"}})
		j.now++
		j.apply(Policies{Put: []policy.Policy{p}})
		if d := j.apply(NewCheck(p.Name, 1, "second")).Results[0].Decisions[0]; !d.Allowed {
			t.Errorf("after the policy was deleted and created again: %+v", d)
		}
		if err := j.m.Check(); err != nil {
			t.Error(err)
		}
	})
}

// The client of a Fleet lease may spend it until the end that it was told, so no change of the
// policy or the clock gives its key a new window earlier.
func TestFleetLeaseInTheSketchKeepsItsWindow(t *testing.T) {
	p := policiesOfFile(t, "  p: {limit: 20, period: 10s, maxKeys: 1, leasing: {}, fleetLeases: true, failOpen: false}")[0]
	shorter := p
	shorter.Cadence.Period = 1000
	for name, changes := range map[string][]Command{
		"a new cadence": {Policies{Put: []policy.Policy{shorter}}},
		"a new policy":  {Policies{Delete: []string{"p"}}, Policies{Put: []policy.Policy{shorter}}},
		"a clock step":  {Step{To: 10_000}},
	} {
		for _, recorded := range []bool{false, true} {
			j := newJournal(t, DefaultSettings(), p)
			j.spend(&p, "first", 1)
			if r := j.apply(&FleetLease{Policy: "p", Key: "k", Wants: 15}).Results[0].FleetGrant; r.Granted != 15 {
				t.Fatalf("FleetLease = %+v", r)
			}
			if recorded {
				roomy := p
				roomy.MaxKeys = 2
				j.apply(Policies{Put: []policy.Policy{roomy}}, spend(&p, "k", 1))
			}
			for _, c := range changes {
				j.apply(c)
				j.sweepAll()
			}
			j.now = j.m.Now() + 5000
			if d := j.spend(&p, "k", 6); d.Allowed {
				t.Errorf("after %s, with a record %v: %+v", name, recorded, d)
			}
		}
	}
}

// A window that has a Fleet lease in the sketch outlasts a change to a fair share, whose allocator
// has not granted the window's credits. The allocator once took them back all the same when an edge
// returned them, and then admitted that many more than the limit.
func TestFleetLeaseInTheSketchUnderAFairPolicy(t *testing.T) {
	put := func(j *journal, p policy.Policy) {
		j.now += 10
		j.apply(Policies{Put: []policy.Policy{p}})
	}
	admitted := func(j *journal, p policy.Policy, requests int) (n int) {
		for range requests {
			if j.spend(&p, "k", 1).Allowed {
				n++
			}
		}
		return n
	}
	// start leases 12 credits to a Fleet client and 8 to an edge, and then changes to the fair share.
	start := func(t *testing.T) (j *journal, federated, fair policy.Policy, returnLease func()) {
		federated, fair = fixed("p", 20, 5000), fixed("p", 20, 5000)
		federated.Leasing.ByNodes, federated.FleetLeases, federated.MaxKeys, fair.Kind = true, true, 1, policy.FairShare
		j = newJournal(t, DefaultSettings(), federated)
		j.spend(&federated, "first", 1)
		j.apply(&FleetLease{Policy: "p", Key: "k", Wants: 12})
		federated.MaxKeys = 2
		put(j, federated)
		leased := j.apply(&Exchange{
			EdgeID: "e", Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: "p", Key: "k", Need: 8, Want: 8}},
		}).Results[0]
		if leased.Leases[0].Granted != 8 {
			t.Fatalf("the edge got %+v, want 8 credits", leased.Leases[0])
		}
		put(j, fair)
		return j, federated, fair, func() {
			returned := j.apply(&Exchange{
				EdgeID: "e", Incarnation: 1, Session: leased.Session, Seq: 2,
				Leases: []LeaseRequest{{Policy: "p", Key: "k", Window: leased.Leases[0].Window.Start, Returned: 8}},
			}).Results[0]
			if err := cmp.Or(returned.Err, returned.Leases[0].Err); err != nil {
				t.Fatal(err)
			}
		}
	}

	t.Run("the edge returns its credits", func(t *testing.T) {
		j, federated, fair, returnLease := start(t)
		returnLease()
		if n := admitted(j, fair, 40); n != 20 {
			t.Errorf("the fair share admitted %d requests, want 20", n)
		}
		put(j, federated)
		if n := admitted(j, federated, 40); n > 8 {
			t.Errorf("the first policy admitted %d requests beside the Fleet lease of 12, want at most 8", n)
		}
	})
	t.Run("the tenant is reset", func(t *testing.T) {
		j, _, fair, _ := start(t)
		admitted(j, fair, 20)
		j.apply(&AdjustKey{Policy: "p", Key: "k", Kind: Reset, NoWait: true})
		if n := admitted(j, fair, 40); n != 20 {
			t.Errorf("the fair share admitted %d requests after the reset, want 20", n)
		}
	})
}

// A recovery with Reopen keeps what the sketch has counted.
func TestSketchAcrossRecovery(t *testing.T) {
	for _, text := range []string{
		"{strategy: fixedWindow, limit: 20, period: 100d}", "{limit: 20, period: 100d, overdraft: true}",
		"{strategy: gcra, limit: 20, period: 100d}", "{strategy: slidingWindowLog, limit: 20, period: 100d}",
	} {
		p := policiesOfFile(t, "  p: "+text)[0]
		p.MaxKeys = 1
		j := newJournal(t, DefaultSettings(), p)
		j.spend(&p, "first", 1)
		j.spend(&p, "second", floodedLimit)
		j.apply(Recover{Generation: 2, To: 1000, Reopen: true})
		j.now = 2 * escrow.MaxLease
		if d := j.spend(&p, "third", 1); !d.Allowed {
			t.Errorf("%s: an unused key got %+v", text, d)
		}
		if d := j.spend(&p, "second", 1); d.Allowed {
			t.Errorf("%s: an exhausted key got %+v", text, d)
		}
		if err := j.m.CheckConsistency(); err != nil {
			t.Errorf("%s: %v", text, err)
		}
	}
}

// However many policies are full, their sketches stay within the cluster's budget of pages plus one
// page each, and each of them serves newcomers.
func TestSketchesShareBoundedMemory(t *testing.T) {
	settings := DefaultSettings()
	settings.MaxStateBytes = 4 << 20
	var all []policy.Policy
	for i := range 20 {
		all = append(all, fixed(fmt.Sprint("p", i), 1000, 1000))
	}
	j := newJournal(t, settings, all...)
	for _, p := range all {
		fillPolicy(j, p.Name)
	}
	keys := make([]string, 2000)
	for i := range keys {
		keys[i] = strconv.Itoa(i)
	}
	for _, p := range all {
		got := j.apply(NewCheck(p.Name, 1, keys...)).Results[0].Decisions
		if i := slices.IndexFunc(got, func(d strategy.Decision) bool { return !d.Allowed }); i >= 0 {
			t.Fatalf("key %d of policy %s: %+v", i, p.Name, got[i])
		}
	}
	if n := j.m.sketches.pages.Len(); n > settings.MaxStateBytes/100*sketchPercent/pageBytes+len(all) {
		t.Errorf("the sketches have %d pages", n)
	}
}
