package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// withMaxStateSize returns the default settings with another maximum state size.
func withMaxStateSize(bytes int) Settings {
	s := DefaultSettings()
	s.MaxStateBytes = bytes
	return s
}

// restart replaces the machine by one that is restored from its snapshot.
func (j *journal) restart() {
	j.t.Helper()
	var snapshot bytes.Buffer
	if _, err := j.m.Freeze().WriteTo(&snapshot); err != nil {
		j.t.Fatal(err)
	}
	m, err := Restore(&snapshot)
	if err != nil {
		j.t.Fatal(err)
	}
	j.m = m
}

func idOf(who string, i int) (id [16]byte) {
	copy(id[:], fmt.Sprint(who, i))
	return id
}

// A flood is a way to create any number of records of one kind.
type flood struct {
	name string
	// policy is the definition of the policy that the commands name.
	policy string
	// ofCaller is true if the records count against the caller, and false if they count against the policy.
	ofCaller bool
	// command returns the command that creates the i-th record for a caller, under the policy with the caller's name.
	command func(who, key string, i int) Command
}

func checkOf(who, key string, _ int) Command { return NewCheck(who, 1, key) }

func reservationOf(who, key string, _ int) Command {
	return estimated(60_000, Part{Policy: who, Key: key, Cost: 1})
}

// leaseOf returns the command with which one of edges edges leases the key of a policy. Consecutive values of i name the same key.
func leaseOf(edges int) func(who, key string, i int) Command {
	return func(who, key string, i int) Command {
		lease := LeaseRequest{Policy: who, Key: floodKey(i/edges, len(key)), Need: 1, Want: 1}
		return &Exchange{EdgeID: fmt.Sprint(who, i%edges), Incarnation: 1, Seq: 1, Leases: []LeaseRequest{lease}}
	}
}

const (
	floodedWindow = "limit: 1000000, period: 1h"
	floodedGCRA   = "strategy: gcra, limit: 1000000, period: 100d"
	floodedLock   = "concurrency: {limit: 10, perKey: true}"
)

var floods = []flood{
	{name: "fixed windows", policy: floodedWindow, command: checkOf},
	{name: "months", policy: "limit: 10, period: month", command: checkOf},
	{name: "rate states", policy: floodedGCRA, command: checkOf},
	{name: "sliding logs", policy: "strategy: slidingWindowLog, limit: 10, period: 1h", command: checkOf},
	{name: "tenants", policy: "limit: 100000000, period: 1h, fairShare: true", command: checkOf},
	{name: "blocks", policy: "limit: 1, period: 1h, blockFor: 1h", command: func(who, key string, _ int) Command {
		return NewCheck(who, 1, key, key)
	}},
	{name: "pauses", policy: floodedWindow, command: func(who, key string, _ int) Command {
		return &PauseKey{Policy: who, Key: key, Duration: MaxPause}
	}},
	{name: "leases", policy: floodedWindow, command: leaseOf(20)},
	{name: "leases of pending units", policy: floodedGCRA, command: leaseOf(2)},
	{name: "shares", policy: floodedLock, command: func(who, key string, i int) Command {
		report := ConcurrencyReport{Policy: who, Key: floodKey(i/2, len(key))}
		report.Want = 1
		return &Exchange{EdgeID: fmt.Sprint(who, i%2), Incarnation: 1, Seq: 1, ConcurrencyReports: []ConcurrencyReport{report}}
	}},
	{name: "key records", policy: floodedWindow, command: func(who, key string, _ int) Command {
		change := KeyChange{Key: key, Fields: FieldNote, Record: KeyRecord{Note: key}, EventTime: in2027(1, 15, 0)}
		return &SetKeys{Policy: who, Changes: []KeyChange{change}}
	}},
	{name: "top-ups", policy: floodedWindow, command: func(who, key string, _ int) Command {
		return &AdjustKey{Policy: who, Key: floodKey(0, len(key)), Kind: TopUp, Amount: 1, Reference: key}
	}},
	{name: "sessions", ofCaller: true, policy: floodedWindow, command: func(who, key string, _ int) Command {
		return &Exchange{EdgeID: who + key, Incarnation: 1, Seq: 1}
	}},
	{name: "responses", ofCaller: true, policy: floodedWindow, command: func(who, _ string, i int) Command {
		return &Idempotent{Key: idOf(who, i), Command: NewCheck(who, 1, "k")}
	}},
	{name: "sequences", ofCaller: true, policy: floodedWindow, command: func(who, _ string, i int) Command {
		return &Sequenced{Batch: BatchHeader{Sequence: idOf(who, i), Number: 1}, Command: NewCheck(who, 1, "k")}
	}},
	{name: "slots", ofCaller: true, policy: floodedLock, command: func(who, key string, _ int) Command {
		return &Admit{Policy: who, Key: key}
	}},
	{name: "tickets", ofCaller: true, policy: floodedLock, command: func(who, key string, i int) Command {
		return Acquire{Policy: who, Key: key, Ticket: idOf(who, i), N: 1, TTL: MaxTicketTTL, Wait: true}
	}},
	{name: "reservations", ofCaller: true, policy: floodedWindow, command: reservationOf},
	{name: "reservations of pending units", ofCaller: true, policy: floodedGCRA, command: reservationOf},
	{name: "refunds", ofCaller: true, policy: floodedWindow + ", applicationRefunds: true", command: func(who, key string, _ int) Command {
		return &AdjustKey{Policy: who, Key: key, Kind: Refund, Amount: 1, Reference: key, ByApplication: true}
	}},
}

// floodNamed returns an element of floods.
func floodNamed(name string) *flood {
	return &floods[slices.IndexFunc(floods, func(f flood) bool { return f.name == name })]
}

// floodKey returns the i-th key with the given length.
func floodKey(i, length int) string { return fmt.Sprintf("%0*d", length, i) }

// ownName stands for the name of a policy in flood.policy.
const ownName = "OWN_NAME"

// start returns a journal that has the flood's policy under each of the given names.
func (f *flood) start(t testing.TB, maxStateSize int, names ...string) *journal {
	j := newJournal(t, withMaxStateSize(maxStateSize))
	j.now = in2027(1, 15, 0)
	for _, name := range names {
		j.must(Policies{Put: policiesOfFile(t, fmt.Sprintf("  %s: {%s}", name, strings.ReplaceAll(f.policy, ownName, name)))})
	}
	return j
}

// run creates records for a caller until the maximum state size refuses one. It returns the number of commands before that, and the
// refusal.
func (f *flood) run(j *journal, who string, keyLen, perEntry int) (accepted int, _ *bound.Error) {
	j.t.Helper()
	for accepted < j.m.settings.MaxStateBytes/64 {
		var commands []Command
		for i := accepted; i < accepted+perEntry; i++ {
			commands = append(commands, OnBehalfOf(bound.Owner(who), f.command(who, floodKey(i, keyLen), i)))
		}
		for _, res := range j.apply(commands...).Results {
			if res.Reached != nil {
				return accepted, res.Reached
			}
			if _, needsEpoch := errors.AsType[*EpochError](res.Err); res.Err != nil && !needsEpoch {
				j.t.Fatal(res.Err)
			}
			accepted++
		}
	}
	j.t.Fatalf("%d commands of %s were not refused, and the state is %+v", accepted, who, j.m.StateUsage())
	return 0, nil
}

// fillPolicy checks new keys of a policy until the state has no room for them.
func fillPolicy(j *journal, name string) (keys int) {
	j.t.Helper()
	keys, _ = (&flood{command: checkOf}).run(j, name, 12, 50)
	return keys
}

func TestFloodsStayWithinTheMaxStateSize(t *testing.T) {
	const maxStateSize = 512 << 10
	for _, f := range floods {
		t.Run(f.name, func(t *testing.T) {
			j := f.start(t, maxStateSize, "shop", "search")
			accepted, refusal := f.run(j, "shop", MaxKeyLen, 20)
			owner := policyOwner("shop")
			if f.ofCaller {
				owner = "shop"
			}
			usage := j.m.StateUsage()
			if refusal.Owner != owner || refusal.Bound != StateBound || usage.Used > maxStateSize || usage.Used < maxStateSize/14 {
				t.Fatalf("after %d commands the refusal is %+v, and the state %+v", accepted, refusal, usage)
			}
			isFull := func(u StateUser) bool { return u.Name == "shop" && u.IsCaller == f.ofCaller && u.Room < 2<<10 }
			if !slices.ContainsFunc(usage.Users, isFull) {
				t.Errorf("the largest users are %+v, want shop without room", usage.Users)
			}
			j.restart()
			if got := j.m.StateUsage(); !reflect.DeepEqual(got, usage) {
				t.Errorf("after a restart the state is %+v, and before it was %+v", got, usage)
			}
			if others, _ := f.run(j, "search", MaxKeyLen, 5); others < accepted/10 {
				t.Errorf("the flood took %d records, and left %d for others", accepted, others)
			}
			j.must(SetBounds{4 * maxStateSize})
			if res := j.apply(OnBehalfOf("shop", f.command("shop", floodKey(1e6, MaxKeyLen), 1e6))).Results[0]; res.Reached != nil {
				t.Errorf("after the budget was raised: %v", res.Reached)
			}
			j.must(Policies{Delete: []string{"shop", "search"}})
			for range 3 {
				j.now += 40 * dayMillis
				j.sweepAll()
			}
			if usage := j.m.StateUsage(); usage.Used != j.m.bounds.bytesOfKind[recordPolicyVersion] || len(usage.Users) > 0 {
				t.Errorf("after all records have expired, the state is %+v", usage)
			}
		})
	}
}

func TestLongerKeysTakeMoreRoom(t *testing.T) {
	f := &floods[0]
	short, _ := f.run(f.start(t, 512<<10, "p"), "p", 10, 20)
	long, _ := f.run(f.start(t, 512<<10, "p"), "p", MaxKeyLen, 20)
	if long > short*3/4 {
		t.Errorf("the budget has room for %d short keys and %d long ones", short, long)
	}
}

// floodAll returns a journal in which many policies and callers have taken all that they can, with every kind of record that an
// application can create. Only the policy "bank" is unused.
func floodAll(t *testing.T, maxStateSize int) *journal {
	j := floods[0].start(t, maxStateSize, "bank")
	var attacks []*flood
	for i := range floods {
		if f := &floods[i]; f.name != "key records" && f.name != "top-ups" {
			attacks = append(attacks, f, f)
		}
	}
	for i, f := range attacks {
		j.must(Policies{Put: policiesOfFile(t, fmt.Sprintf("  p%d: {%s}", i, f.policy))})
	}
	for i, f := range attacks {
		f.run(j, fmt.Sprint("p", i), 100, 20)
	}
	return j
}

func TestFloodsUnderManyPoliciesLeaveRoomForOthers(t *testing.T) {
	const maxStateSize = 9 << 20
	j := floodAll(t, maxStateSize)
	usage := j.m.StateUsage()
	want := usage.PolicyGuaranteed / j.m.lookUpPolicy([]byte("bank")).bytesOfCount(policyIDLen+12)
	if got := fillPolicy(j, "bank"); got < want || want < 40 {
		t.Errorf("the unused policy has room for %d keys, want at least its share of %d", got, want)
	}
	if used := j.m.StateBytes(); used > maxStateSize {
		t.Errorf("the state has %d bytes", used)
	}
}

// Each new policy is guaranteed a share, although the earlier ones have taken their larger shares already.
func TestNewPoliciesDoNotRaiseTheMaxStateSize(t *testing.T) {
	const maxStateSize = 512 << 10
	j := floods[0].start(t, maxStateSize)
	for i := range 20 {
		name := fmt.Sprint("p", i)
		j.must(Policies{Put: policiesOfFile(t, fmt.Sprintf("  %s: {%s, onMaxKeys: deny}", name, floodedWindow))})
		fillPolicy(j, name)
	}
	if used := j.m.bounds.footprints.total; used > maxStateSize/100*(guaranteedPercent+commonPercent+1) {
		t.Errorf("the keys take %d of %d bytes", used, maxStateSize)
	}
}

func TestOperatorsChangesGoOnAtTheMaxStateSize(t *testing.T) {
	j := floodAll(t, 2<<20)
	for i, c := range []Command{
		&SetKeys{Policy: "p0", Changes: []KeyChange{{Key: "new", Fields: FieldBlock, Record: KeyRecord{BlockedUntil: Forever}}}},
		&AdjustKey{Policy: "p0", Key: "other", Kind: TopUp, Amount: 1, Reference: "payment"},
		&AdjustKey{Policy: "p0", Key: floodKey(0, 100), Kind: Refund, Amount: 1, Reference: "refund"},
	} {
		// Without authentication, the operator is the same caller as the flood.
		floodNamed("responses").run(j, "p0", 100, 20)
		j.must(OnBehalfOf("p0", &Idempotent{Key: idOf("operator", i), Command: c}))
	}
	j.must(Policies{Put: policiesOfFile(t, "  new: {"+floodedWindow+"}")})
	if d := j.must(NewCheck("new", 1, "k")).Decisions[0]; d.Overflow {
		t.Errorf("the first key of a new policy gets %+v", d)
	}
}

// TestLargestPolicyKeepsTheRoomOfEachPurpose floods a second policy after the first, which then holds far more than is free.
func TestLargestPolicyKeepsTheRoomOfEachPurpose(t *testing.T) {
	j := floods[0].start(t, 2<<20, "a", "b")
	fillPolicy(j, "a")
	fillPolicy(j, "b")
	leases := &flood{command: leaseOf(20)}
	if accepted, _ := leases.run(j, "a", 12, 1); accepted < 100 {
		t.Errorf("known keys got %d leases", accepted)
	}
	leases.run(j, "b", 12, 1)
	j.must(&SetKeys{Policy: "a", Changes: []KeyChange{{Key: "new", Fields: FieldBlock, Record: KeyRecord{BlockedUntil: Forever}}}})
	if d := j.must(NewCheck("a", 1, floodKey(500, 12))).Decisions[0]; !d.Allowed || d.Overflow {
		t.Errorf("a known key without a lease gets %+v", d)
	}
}

// TestFullPolicyKeepsItsBlocksAndItsOperators takes all other room from a policy that has filled its own room for keys.
func TestFullPolicyKeepsItsBlocksAndItsOperators(t *testing.T) {
	for name, attack := range map[string]func(j *journal){
		"floods of every purpose": func(j *journal) {
			for _, kind := range []string{"fixed windows", "blocks", "leases", "key records"} {
				for i := range 4 {
					floodNamed(kind).run(j, fmt.Sprint("p", i), 12, 20)
				}
			}
		},
		"many new policies": func(j *journal) {
			for i := range 30 {
				j.must(Policies{Put: policiesOfFile(t, fmt.Sprintf("  new%d: {%s}", i, floodedWindow))})
				fillPolicy(j, fmt.Sprint("new", i))
			}
		},
		"a lower budget": func(j *journal) {
			floodNamed("responses").run(j, "p0", 12, 20)
			j.must(SetBounds{512 << 10})
		},
	} {
		t.Run(name, func(t *testing.T) {
			j := floods[0].start(t, 2<<20, "p0", "p1", "p2", "p3")
			j.must(Policies{Put: policiesOfFile(t, "  login: {"+floodNamed("blocks").policy+"}")})
			fillPolicy(j, "login")
			attack(j)
			known := floodKey(0, 12)
			if d := j.must(NewCheck("login", 1, known, known)).Decisions[1]; d.Reason != strategy.ReasonBlocked {
				t.Errorf("a known key that has exceeded its limit gets %+v, want a block", d)
			}
			block := KeyChange{Key: "new", Fields: FieldBlock, Record: KeyRecord{BlockedUntil: Forever}}
			j.must(OnBehalfOf("operator", &Idempotent{Key: idOf("", 0), Command: &SetKeys{Policy: "login", Changes: []KeyChange{block}}}))
		})
	}
}

func TestKnownKeysAreServedAtTheMaxStateSize(t *testing.T) {
	j := floods[0].start(t, 512<<10, "p")
	fillPolicy(j, "p")
	known := floodKey(0, 12)
	if d := j.must(NewCheck("p", 1, known, "new")).Decisions; d[0].Overflow || d[0].Remaining != 999_998 || !d[1].Overflow {
		t.Errorf("a known key and a new one get %+v", d)
	}
	j.must(&Idempotent{Key: idOf("", 0), Command: reservationOf("p", known, 0)})
	for edge := range 10 {
		if err := j.must(leaseOf(10)("p", known, edge)).Leases[0].Err; err != nil {
			t.Errorf("the lease of edge %d: %v", edge, err)
		}
	}
}

func TestExhaustedCallerCanRenewSettleAndRelease(t *testing.T) {
	j := floods[0].start(t, 512<<10, "p")
	j.must(Policies{Put: policiesOfFile(t, "  lock: {"+floodedLock+"}")})
	session, ticket := leaseOf(1)("p", "k", 0), Acquire{Policy: "lock", Key: "k", Ticket: idOf("", 0), N: 1, TTL: MaxTicketTTL}
	stored := &Idempotent{Key: idOf("", 0), Command: NewCheck("p", 1, "k")}
	for _, c := range []Command{session, ticket, stored} {
		j.must(c)
	}
	reservation := j.must(reservationOf("p", "k", 0)).Reservation
	j.must(SetBounds{1})
	if err := j.apply(reservationOf("p", "k", 0)).Results[0].Err; !errors.Is(err, ErrExhausted) {
		t.Errorf("another reservation: %v", err)
	}
	for _, c := range []Command{session, ticket, ReleaseTicket{ticket.Ticket}, &Settle{ID: reservation.ID, Costs: []int64{5}}} {
		j.must(c)
	}
	if j.must(stored).First == nil {
		t.Error("the stored response was evicted")
	}
}

func TestOneKindOfRecordLeavesItsCallerRoomForOthers(t *testing.T) {
	f := floodNamed("refunds")
	j := f.start(t, 512<<10, "shop")
	f.run(j, "shop", 10, 20)
	for i := range 10 {
		j.must(OnBehalfOf("shop", reservationOf("shop", "k", i)))
	}
}

// Keys with a record always have room for their counts, so the records must have set that room aside.
func TestKeyRecordsIncludeTheRoomForTheirCounts(t *testing.T) {
	const maxStateSize = 512 << 10
	f := flood{policy: "limit: 10, period: month, windows: {day: {limit: 5, period: day}, hour: {limit: 2, period: 1h}}"}
	f.command = func(who, key string, _ int) Command {
		return &SetKeys{Policy: who, Changes: []KeyChange{{Key: key, Fields: FieldLimit, Record: KeyRecord{Size: policy.Size{Limit: 20}}}}}
	}
	j := f.start(t, maxStateSize, "p")
	records, _ := f.run(j, "p", 50, 20)
	for range 2 {
		for i := range records {
			if d := j.must(NewCheck("p", 1, floodKey(i, 50))).Decisions[0]; d.Overflow {
				t.Fatalf("key %d of %d gets %+v", i, records, d)
			}
		}
		j.now += 24 * oneHour
	}
	stored := 0
	for _, bytes := range j.m.bounds.bytesOfKind {
		stored += bytes
	}
	if stored > maxStateSize/100*(guaranteedPercent+commonPercent) {
		t.Errorf("%d keys with a record take %d of %d bytes", records, stored, maxStateSize)
	}
}

// Nobody can be refused when a window ends, so a new key must set aside the room for its previous period.
func TestKeysIncludeTheRoomForTheirPreviousPeriods(t *testing.T) {
	f := flood{policy: "limit: 10, period: day, onMaxKeys: deny"}
	j := f.start(t, 512<<10, "p")
	keys := fillPolicy(j, "p")
	before := j.m.StateBytes()
	j.now += dayMillis
	for i := range keys {
		j.must(NewCheck("p", 1, floodKey(i, 12)))
	}
	if j.m.bounds.bytesOfKind[recordPeriod] == 0 {
		t.Fatal("no previous period is stored")
	}
	if after := j.m.StateBytes(); after > before {
		t.Errorf("the state of a full policy has grown from %d to %d bytes at the end of the period", before, after)
	}
}

// The logs of known keys stop growing at the maximum size, and the keys still get most of their limit, and never more.
func TestSlidingLogsStayWithinTheMaxStateSize(t *testing.T) {
	const maxStateSize, limit, period = 128 << 10, 200, 1000
	f := flood{policy: "strategy: slidingWindowLog, limit: 200, period: 1s, onMaxKeys: deny"}
	j := f.start(t, maxStateSize, "p")
	keys := make([]string, fillPolicy(j, "p"))
	for i := range keys {
		keys[i] = floodKey(i, 12)
	}
	admittedAt := []clock.Millis{j.now}
	for range 4 * limit {
		j.now += period / limit
		if j.must(NewCheck("p", 1, keys...)).Decisions[0].Allowed {
			admittedAt = append(admittedAt, j.now)
		}
		if n := len(admittedAt); n > limit && j.now < admittedAt[n-1-limit]+period {
			t.Fatalf("the key has got %d requests within one period", limit+1)
		}
		if used := j.m.StateBytes(); used > maxStateSize/100*(guaranteedPercent+commonPercent) {
			t.Fatalf("the logs of %d keys take %d of %d bytes", len(keys), used, maxStateSize)
		}
	}
	if len(admittedAt) < 3*limit {
		t.Errorf("the key has got %d of %d requests", len(admittedAt), 4*limit)
	}
}

func TestViewsThatKeepMuchMemoryAliveLeaveNoRoomForAnother(t *testing.T) {
	j := floods[0].start(t, 512<<10, "p")
	keys := fillPolicy(j, "p")
	view := j.m.Freeze()
	j.must(NewCheck("p", 1, floodKey(0, 12)))
	if !j.m.HasRoomForView() {
		t.Error("one changed key leaves no room")
	}
	for i := range keys {
		j.must(NewCheck("p", 1, floodKey(i, 12)))
	}
	if j.m.HasRoomForView() {
		t.Error("there is room although the view has its own copy of all keys")
	}
	view.Release()
	if !j.m.HasRoomForView() {
		t.Error("there is no room after the view was released")
	}
}

func TestOneLargeResponseCannotTakeThePartOfOthers(t *testing.T) {
	j := newJournal(t, withMaxStateSize(94<<10), fixed("p", 1000, 60_000))
	check := func(keys int) error {
		c := &Idempotent{Key: idOf("shop", keys), Command: NewCheck("p", 1, make([]string, keys)...)}
		return j.apply(OnBehalfOf("shop", c)).Results[0].Err
	}
	if err := check(150); !errors.Is(err, ErrExhausted) {
		t.Errorf("a response that would fill the reserve: got %v, want ErrExhausted", err)
	}
	if err := check(80); err != nil {
		t.Errorf("a response of half that size: %v", err)
	}
}

func TestTombstonesReplaceOnlyThoseOfTheirCaller(t *testing.T) {
	j := newJournal(t, withMaxStateSize(118_500))
	release := func(who string, i int) { j.apply(OnBehalfOf(bound.Owner(who), ReleaseTicket{idOf(who, i)})) }
	release("search", 0)
	for i := range 20 {
		j.now++
		release("shop", i)
		if i == 10 {
			j.restart()
		}
	}
	release("search", 1)
	kept := func(who string, i int) bool {
		id := idOf(who, i)
		return cow.Get(j.m.concurrency.tombstones, id[:]) != nil
	}
	if !kept("search", 0) || !kept("search", 1) || kept("shop", 10) || !kept("shop", 14) || !kept("shop", 19) {
		t.Errorf("want both tombstones of search and only the newest of shop, got %v", j.m.concurrency.tombstoneOrder.byCaller)
	}
	j.now += tombstoneTTL - 1
	j.apply()
	if n := j.m.concurrency.tombstones.Len(); n != 2 || !kept("search", 1) {
		t.Errorf("%d tombstones remain, want the last one of each caller", n)
	}
}

// TestSizingGuideNamesTheKeysThatFit compares each row of the table in the sizing guide with what a machine accepts.
func TestSizingGuideNamesTheKeysThatFit(t *testing.T) {
	page, err := os.ReadFile("../docs/operators/sizing.md")
	if err != nil {
		t.Fatal(err)
	}
	rows := regexp.MustCompile(`(?m)^\| (1|3 or 5) \| (\d+) GiB \| ([\d,]+) \| ([\d,]+) \| ([\d,]+) \| (\d+) MiB \|`).
		FindAllStringSubmatch(string(page), -1)
	if len(rows) == 0 {
		t.Fatal("the sizing guide has no table of keys and memory")
	}
	const scaledMaxSize, keyLen = 4 << 20, 15
	var accepted []int64
	for _, f := range []*flood{
		floodNamed("fixed windows"), {policy: monthlyPlans, command: checkOf}, {policy: monthlyPlans, command: planOf},
	} {
		// The guide does not know the number of policies, so it hardly counts on a guaranteed part.
		var names []string
		for i := range 20 {
			names = append(names, fmt.Sprint("p", i))
		}
		keys, _ := f.run(f.start(t, scaledMaxSize, names...), "p0", keyLen, 50)
		accepted = append(accepted, int64(keys))
	}
	for _, row := range rows {
		var numbers [5]int64
		for i := range numbers {
			numbers[i], _ = strconv.ParseInt(strings.ReplaceAll(row[2+i], ",", ""), 10, 64) // The pattern has matched digits.
		}
		layout := capacity.Replicated
		if row[1] == "1" {
			layout = capacity.SingleNode
		}
		maxSize := layout.MaxStateSizeFor(numbers[0] << 30)
		for i, keys := range numbers[1:4] {
			if fit := accepted[i] * maxSize / scaledMaxSize; maxSize != numbers[4]<<20 || keys > fit || keys < fit*9/10 {
				t.Errorf("the row %[2]q has %[1]d keys, but %[3]d MiB have room for %[4]d", keys, row[0], maxSize>>20, fit)
			}
		}
	}
}
