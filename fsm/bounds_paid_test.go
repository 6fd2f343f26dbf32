package fsm

import (
	"errors"
	"fmt"
	"reflect"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/policy"
)

const monthlyPlans = "limit: 3, period: month, plans: {pro: {limit: 1000}}, onMaxKeys: deny, plansFrom: " + ownName

// planOf returns the command that gives a key the plan pro.
func planOf(who, key string, _ int) Command {
	return &SetKeys{Policy: who, Changes: []KeyChange{{Key: key, Fields: FieldPlan, Record: KeyRecord{Plan: "pro"}}}}
}

// givePlans gives new keys of a policy a plan until the state has no room for them.
func givePlans(j *journal, name string) (plans int) {
	j.t.Helper()
	plans, _ = (&flood{command: planOf}).run(j, name, 13, 50)
	return plans
}

// No flood of keys uses the reserve, so the largest policy can still give plans when all other room is gone.
func TestPlansHaveAReserve(t *testing.T) {
	const maxStateSize = 2 << 20
	j := (&flood{policy: monthlyPlans}).start(t, maxStateSize, "shop", "a", "b", "c")
	for _, name := range []string{"shop", "a", "b", "c"} {
		fillPolicy(j, name)
		floodNamed("pauses").run(j, name, 14, 50)
	}
	if usage := j.m.StateUsage(); usage.PaidUsed != 0 {
		t.Fatalf("keys without a record have used the reserve: %+v", usage)
	}
	plans := givePlans(j, "shop")
	usage := j.m.StateUsage()
	if usage.PaidUsed < usage.PaidReserve*8/10 || usage.PaidUsed > usage.PaidReserve || plans < usage.PaidReserve/700 {
		t.Errorf("%d plans were given, and the state is %+v", plans, usage)
	}
	for i := range plans {
		if d := j.must(NewCheck("shop", 1, floodKey(i, 13))).Decisions[0]; !d.Allowed || d.Limit != 1000 {
			t.Fatalf("customer %d gets %+v", i, d)
		}
	}
	j.must(planOf("a", "another policy's customer", 0))
	usage = j.m.StateUsage()
	if usage.Used > maxStateSize {
		t.Errorf("the state is %+v", usage)
	}
	j.restart()
	if got := j.m.StateUsage(); !reflect.DeepEqual(got, usage) {
		t.Errorf("after a restart the state is %+v, and before it was %+v", got, usage)
	}
	j.must(SetBounds{2 * maxStateSize})
	if usage := j.m.StateUsage(); usage.PaidUsed != 0 {
		t.Errorf("the reserve stays in use although the common part has room: %+v", usage)
	}
}

func TestTopUpsHaveAReserve(t *testing.T) {
	j := (&flood{policy: "limit: 0, period: never"}).start(t, 2<<20, "credits")
	floodNamed("pauses").run(j, "credits", 14, 50)
	topUps := flood{command: func(who, key string, _ int) Command {
		return &AdjustKey{Policy: who, Key: key, Kind: TopUp, Amount: 1}
	}}
	accepted, _ := topUps.run(j, "credits", 13, 50)
	if usage := j.m.StateUsage(); usage.PaidUsed < usage.PaidReserve*8/10 || usage.PaidUsed > usage.PaidReserve*11/10 {
		t.Errorf("after %d top-ups the state is %+v", accepted, usage)
	}
}

// The threshold applies to the sum of a policy's records, and what the policy draws on the reserve does not count against others.
func TestNoMixtureTakesTheRoomOfAnotherPolicy(t *testing.T) {
	const maxStateSize, customers = 4 << 20, 1000
	roomAfter := func(kinds ...string) int {
		j := (&flood{policy: monthlyPlans}).start(t, maxStateSize, "attacker", "shop", "p1", "p2", "p3", "p4", "p5", "p6")
		for i := range customers {
			j.must(NewCheck("shop", 1, floodKey(i, 12)))
		}
		for i, kind := range kinds {
			floodNamed(kind).run(j, "attacker", 20+i, 50)
		}
		return fillPolicy(j, "shop") - customers
	}
	afterKeys := roomAfter("months")
	for _, kinds := range [][]string{
		{"pauses", "months"}, {"months", "pauses", "key records", "top-ups"}, {"key records", "pauses", "months"},
	} {
		if room := roomAfter(kinds...); room < afterKeys/2 || room < 100 {
			t.Errorf("after %v, the other policy has room for %d keys, and after keys alone for %d", kinds, room, afterKeys)
		}
	}
}

// A policy gets one share of the common part, however many windows it has.
func TestWindowsTakeTheRoomOfTheirPolicy(t *testing.T) {
	roomBeside := func(windows string) int {
		j := (&flood{policy: monthlyPlans}).start(t, 4<<20, "shop")
		j.must(Policies{Put: policiesOfFile(t, "  attacker: {limit: 3, period: 100d, onMaxKeys: deny, windows: {"+windows+"}}")})
		fillPolicy(j, "attacker")
		return j.m.bounds.roomInCommonPart(0, forNewKey)
	}
	alone := roomBeside("")
	got := roomBeside("a: {limit: 3, period: 101d}, b: {limit: 3, period: 102d}, c: {strategy: gcra, limit: 3, period: 103d}")
	if got < alone*9/10 {
		t.Errorf("a policy with windows leaves %d bytes of the common part, and one without them %d", got, alone)
	}
}

// A customer takes the same room whether the plan or the first request comes first, and in every later period.
func TestCountsOfKeysWithARecordAreCountedOnce(t *testing.T) {
	const customers = 200
	f := flood{policy: monthlyPlans + ", windows: {daily: {limit: 2, period: day}}"}
	j := f.start(t, 4<<20, "shop")
	forEach := func(command func(who, key string, i int) Command) int {
		for i := range customers {
			j.must(command("shop", floodKey(i, 12), i))
		}
		return j.m.StateBytes()
	}
	withPlans := forEach(planOf)
	for month := range 4 {
		if got := forEach(checkOf); got != withPlans {
			t.Errorf("in month %d the customers take %d bytes, and their plans alone %d", month, got, withPlans)
		}
		j.now += 31 * dayMillis
		j.sweepAll()
		j.restart()
	}

	j = f.start(t, 4<<20, "shop")
	withoutPlans := forEach(checkOf)
	if got := forEach(planOf); got != withPlans {
		t.Errorf("customers who get their plan later take %d bytes, want %d", got, withPlans)
	}
	forEach(func(who, key string, _ int) Command {
		return &SetKeys{Policy: who, Changes: []KeyChange{{Key: key, Fields: FieldPlan}}}
	})
	// The counts of the former customers must not pass for those of new ones.
	got := forEach(func(who, _ string, i int) Command { return planOf(who, floodKey(customers+i, 12), i) })
	if want := withoutPlans + withPlans - j.m.bounds.footprints.definitions; got != want {
		t.Errorf("former and new customers take %d bytes, want %d", got, want)
	}

	// Long keys without a record take the same room beside customers with short keys as they do alone.
	longKeys := func(who, _ string, i int) Command { return checkOf(who, floodKey(i, 100), i) }
	j = f.start(t, 4<<20, "shop")
	alone := forEach(longKeys) - j.m.bounds.footprints.definitions
	forEach(planOf)
	if got := forEach(checkOf) - withPlans; got != alone {
		t.Errorf("long keys take %d bytes beside the customers, and %d alone", got, alone)
	}
}

// largePolicy returns a policy with many patterns.
func largePolicy(name string, patterns int, limit int64) policy.Policy {
	p := fixed(name, 1, 60_000)
	for i := range patterns {
		p.Patterns.Set(fmt.Sprintf("%x*%s", i, name), policy.Size{Limit: limit})
	}
	return p
}

func TestDefinitionsStayWithinTheMaxStateSize(t *testing.T) {
	const maxStateSize, patterns = 16 << 20, 1000
	j := floods[0].start(t, maxStateSize, "shop")
	var err error
	for i := 0; err == nil && i < 100; i++ {
		err = j.apply(Policies{Put: []policy.Policy{largePolicy(fmt.Sprint("p", i), patterns, 2)}}).Results[0].Err
	}
	if !errors.Is(err, ErrExhausted) || !strings.Contains(err.Error(), "--max-state-bytes") || j.m.StateBytes() < maxStateSize/2 {
		t.Fatalf("got %v at a state of %d bytes", err, j.m.StateBytes())
	}
	for limit := range int64(100) { // A change that adds nothing needs no room, and the history forgets older versions.
		j.must(Policies{Put: []policy.Policy{largePolicy("p0", patterns, 3+limit)}})
	}
	usage := j.m.StateUsage()
	if usage.Used > maxStateSize*3/4 {
		t.Errorf("the state is %+v", usage)
	}
	j.restart()
	if got := j.m.StateBytes(); got != usage.Used {
		t.Errorf("after a restart the state has %d bytes, and before it had %d", got, usage.Used)
	}
	if keys := fillPolicy(j, "shop"); keys < 100 {
		t.Errorf("another policy has room for %d keys", keys)
	}
}
