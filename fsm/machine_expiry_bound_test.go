package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/policy"
)

const (
	// fullTable is the number of records that TestEveryEntryDoesBoundedWork gives each table and policy.
	fullTable = 6000
	// mostVisits is the number of visits of records that the test allows an entry. It is well below fullTable, so
	// an entry that walks through one table exceeds it. Most of the visits belong to the sweep. One multiple of sweepRecords is
	// for its look-up of the pending units of each rate state that it removes: a key with such units keeps its place in maxKeys.
	// Another is for the budgets of each key record that it removes.
	mostVisits = 7 * sweepRecords
)

// workPolicies has a policy for each engine. Only the test's own clock ends their windows.
var workPolicies = map[string]string{
	"window": "limit: 1000, period: 1h",
	"gcra":   "strategy: gcra, limit: 1000, period: 1h",
	"fair":   "limit: 1000000, period: 1h, fairShare: true",
	"strict": "limit: 1, period: 1h, blockFor: 1h",
	"sketch": "limit: 1000, period: 1h, maxKeys: 1",
	"slots":  "concurrency: {limit: 100000}",
	"locks":  "concurrency: {limit: 1, perKey: true}",
	"queue":  "concurrency: {limit: 1}",
	"shares": "concurrency: {limit: 10, perKey: true}",
}

// A workJournal limits the records that each entry visits.
type workJournal struct {
	*journal
	// executed has the kinds of the commands that have succeeded in the whole test.
	executed map[Kind]bool
	// largest has the largest size that each table has had in the whole test.
	largest map[anyTable]int
}

// TestEveryEntryDoesBoundedWork fills every table, runs every command before and after all records are due, and limits
// the records that one entry visits.
func TestEveryEntryDoesBoundedWork(t *testing.T) {
	executed, largest := map[Kind]bool{}, map[anyTable]int{}
	start := func(t *testing.T) workJournal {
		s := DefaultSettings()
		s.WorkPerEntry = 4
		s.MaxAudits = fullTable - 1
		j := workJournal{newJournal(t, s), executed, largest}
		j.now = in2027(1, 15, 0)
		return j
	}
	for name, pause := range map[string]clock.Millis{"in force": 1, "due": 400 * dayMillis} {
		t.Run("root with records that are "+name, func(t *testing.T) {
			j := start(t)
			j.fillRoot()
			j.now += pause
			j.runRootCommands()
			j.finishBacklog()
		})
		t.Run("root at its bounds with records that are "+name, func(t *testing.T) {
			j := start(t)
			j.fillRoot()
			j.fillState()
			j.now += pause
			j.attemptNewRecords()
			j.finishBacklog()
		})
		t.Run("recovered root with records that are "+name, func(t *testing.T) {
			j := start(t)
			j.fillRecovered()
			j.now += pause
			j.attempt(Step{To: j.now + 1})
			j.run(Reopen{Policies: []string{"gcra"}})
			j.run(NewCheck("gcra", 1, "0"))
			j.run(Reopen{All: true})
			j.finishBacklog()
			j.run(Step{To: j.now + oneHour})
		})
		t.Run("root and home with delegations that are "+name, func(t *testing.T) {
			root, home := start(t), start(t)
			last := delegate(root.journal, home.journal, root.workPolicy("window", workPolicies["window"]), fullTable)
			home.now, root.now = home.now+pause, root.now+pause+livenessTimeout
			home.run(ReturnKeys{Recalls: []DelegationRecall{{DelegationID: last}}})
			home.run(ParentLost{Lost: LostSession, Incarnation: 8})
			home.finishBacklog()
			root.run(root.workPolicy("window", "limit: 5, period: 2h"))
			root.run(ChangeRegion{Action: DestroyRegion, Name: "eu"})
			root.finishBacklog()
			if n := root.m.DelegatedKeys("eu"); n != 0 {
				t.Errorf("the destroyed region still has %d keys", n)
			}
		})
		t.Run("root with the assumed usage of a lost home that is "+name, func(t *testing.T) {
			root, home := start(t), start(t)
			const spec = "strategy: gcra, limit: 1000, period: 1h, windows: {day: {limit: 1000, period: day}}"
			delegate(root.journal, home.journal, root.workPolicy("window", spec), fullTable)
			root.now += livenessTimeout
			root.run(ChangeRegion{Action: DestroyRegion, Name: "eu"})
			root.finishBacklog()
			root.now += pause
			root.run(ReleaseAssumed{Policy: "window"})
			root.finishBacklog()
		})
		t.Run("root with previous periods that are "+name, func(t *testing.T) {
			j := start(t)
			j.run(j.workPolicy("daily", "limit: 1000, period: day"))
			j.fill(func(key string, _ [16]byte) Command { return NewCheck("daily", 1, key) })
			j.now += dayMillis
			for range EntriesPerSweep {
				j.attempt()
			}
			j.now += pause
			j.run(Policies{Delete: []string{"daily"}})
			j.run(Sweep{})
		})
		t.Run("region with records that are "+name, func(t *testing.T) {
			j := start(t)
			j.fillRegion()
			j.now += pause
			j.runRegionCommands()
			j.finishBacklog()
		})
	}
	for _, c := range commandList {
		// No replica applies Recover, and Bootstrap finds an empty state.
		if !executed[c.kind] && c.kind != KindRecover && c.kind != KindBootstrap {
			t.Errorf("the test does not execute the command of kind %d", c.kind)
		}
	}
	for _, table := range tables {
		// Some commands visit all policies, all kept versions or all pages of a sketch. Small constants bound those numbers.
		if table != &policyTable && table != &historyTable && table != &sketchTable && largest[table] <= mostVisits {
			t.Errorf("the test gives the table of record kind %d only %d records", table.kind(), largest[table])
		}
	}
}

// attempt applies an entry with the given commands, and checks how many records it visits.
func (j workJournal) attempt(cmds ...Command) []Result {
	j.t.Helper()
	visits, most := make([]int, len(tables)), mostVisits
	for i, table := range tables {
		j.largest[table] = max(j.largest[table], table.len(&j.m.state))
		table.onVisit(&j.m.state, func() { visits[i]++ })
		defer table.onVisit(&j.m.state, nil)
	}
	if slices.Contains(cmds, Command(Sweep{})) {
		most += 3 * EntriesPerSweep * sweepRecords // The sweep also reads the policy of each record.
		most += j.m.rates.states.Len()             // It looks for the pending units of each rate state that it removes.
	}
	results := j.apply(cmds...).Results
	j.now = j.m.now
	total := 0
	for _, n := range visits {
		total += n
	}
	if total > most {
		j.t.Errorf("the entry %+v has visited %d records, want at most %d; by table: %v", cmds, total, most, visits)
	}
	return results
}

// run is like attempt, for a command that must succeed.
func (j workJournal) run(c Command) Result {
	j.t.Helper()
	res := j.attempt(c)[0]
	if res.Err != nil {
		j.t.Fatalf("%T%+v: %v", c, c, res.Err)
	}
	j.executed[c.kind()] = true
	return res
}

// finishBacklog applies empty entries for as long as the leader would propose them.
func (j workJournal) finishBacklog() {
	j.t.Helper()
	for n := 0; j.m.HasBacklog() && !j.t.Failed(); n++ {
		if n > 2*fullTable {
			j.t.Fatalf("a backlog remains after %d entries", n)
		}
		j.attempt()
	}
}

// fill applies one command for each of fullTable keys, in large entries, and returns the results.
func (j workJournal) fill(command func(key string, id [16]byte) Command) (results []Result) {
	j.t.Helper()
	var cmds []Command
	for i := range fullTable {
		var id [16]byte
		binary.BigEndian.PutUint64(id[:], j.index)
		binary.BigEndian.PutUint64(id[8:], uint64(i))
		cmds = append(cmds, command(strconv.Itoa(i), id))
	}
	for batch := range slices.Chunk(cmds, 1000) {
		results = append(results, j.apply(batch...).Results...)
	}
	for i, res := range results {
		if res.Err != nil {
			j.t.Fatalf("%+v: %v", cmds[i], res.Err)
		}
	}
	return results
}

// workPolicy returns the policy with the given name and definition, and its windows.
func (j workJournal) workPolicy(name, definition string) Policies {
	j.t.Helper()
	return Policies{Put: policiesOfFile(j.t, fmt.Sprintf("  %s: {%s}", name, definition))}
}

func (j workJournal) putWorkPolicies() {
	for _, name := range slices.Sorted(maps.Keys(workPolicies)) {
		j.run(j.workPolicy(name, workPolicies[name]))
	}
}

// leaseAndShare returns the first exchange of an edge that asks for two leases and a share of the key.
func leaseAndShare(key string) *Exchange {
	return &Exchange{
		EdgeID: "edge-" + key, Incarnation: 1, Seq: 1,
		Leases:             []LeaseRequest{{Policy: "window", Key: key, Need: 1, Want: 2}, {Policy: "gcra", Key: key, Need: 1, Want: 2}},
		ConcurrencyReports: []ConcurrencyReport{{Policy: "shares", Key: key, Report: share.Report{Want: 1}}},
	}
}

// firstBatch starts a sequence, and returns a command for its first batch.
func (j workJournal) firstBatch(id SequenceID) *Sequenced {
	j.t.Helper()
	c := &Sequenced{Batch: BatchHeader{Sequence: id, Number: 1}, Command: NewCheck("window", 1, "sequenced")}
	refusal, ok := errors.AsType[*EpochError](j.apply(c).Results[0].Err)
	if !ok {
		j.t.Fatal("a new sequence was not told its epoch")
	}
	c.Batch.Epoch = refusal.Current
	return c
}

func (j workJournal) fillRoot() {
	j.putWorkPolicies()
	j.run(ChangeRegion{Action: AddRegion, Name: "eu"})
	for _, name := range []string{"window", "gcra", "fair", "strict", "strict", "sketch"} {
		j.fill(func(key string, _ [16]byte) Command { return NewCheck(name, 1, key) })
	}
	j.fill(func(key string, _ [16]byte) Command { return leaseAndShare(key) })
	j.fill(func(key string, id [16]byte) Command { return &Admit{Policy: "slots", Key: key, Nonce: id} })
	for range 2 { // The second ticket of each lock waits.
		j.fill(func(key string, id [16]byte) Command {
			return Acquire{Policy: "locks", Key: key, Ticket: id, N: 1, TTL: MinTicketTTL, Wait: true}
		})
	}
	j.fill(func(_ string, id [16]byte) Command {
		return Acquire{Policy: "queue", Ticket: id, N: 1, TTL: MinTicketTTL, Wait: true}
	})
	j.fill(func(_ string, id [16]byte) Command { return ReleaseTicket{id} })
	j.fill(func(key string, _ [16]byte) Command {
		return &PauseKey{Policy: "gcra", Key: "paused" + key, Duration: 1000}
	})
	j.fill(func(key string, id [16]byte) Command {
		return &Idempotent{Key: id, Command: NewCheck("window", 1, key)}
	})
	j.fill(func(key string, _ [16]byte) Command { return estimated(1000, Part{Policy: "gcra", Key: key, Cost: 1}) })
	for i := range fullTable {
		j.must(j.firstBatch(SequenceID{2, byte(i), byte(i >> 8)}))
	}
	j.fill(func(key string, _ [16]byte) Command {
		record := KeyRecord{Size: policy.Size{Limit: 10}, ExpiresAt: j.now + oneHour}
		return &Audited{
			Command: &SetKeys{Policy: "window", Changes: []KeyChange{{Key: key, Fields: FieldLimit, Record: record}}},
			Note:    AuditNote{Who: "ann", Role: "operator", What: "key"},
		}
	})
	j.fill(func(key string, _ [16]byte) Command {
		return &AdjustKey{Policy: "window", Key: "paid", Kind: TopUp, Amount: 1, Reference: key}
	})
}

func (j workJournal) runRootCommands() {
	j.attempt()
	j.run(leaseAndShare("new"))
	j.attempt(leaseAndShare("0"))
	j.run(SignOut{Caller: "ann"})
	for _, name := range []string{"window", "gcra", "fair", "strict", "sketch"} {
		j.run(NewCheck(name, 1, "0", "new"))
		j.run(&AdjustKey{Policy: name, Key: "0", Kind: Reset, NoWait: true})
	}
	j.run(j.workPolicy("fleet", "limit: 1000, period: 1h, fleetLeases: true"))
	j.run(&FleetLease{Policy: "fleet", Key: "0", Wants: 1})
	slot := j.run(&Admit{Policy: "slots", Key: "0"}).Admission
	j.run(&Heartbeat{LeaseIDs: []string{slot.LeaseID}})
	j.run(Revoke{Policy: "slots", Token: slot.Fence})
	j.run(&Release{LeaseID: slot.LeaseID})
	permit := j.run(Acquire{Policy: "locks", Key: "new", Ticket: TicketID{0: 2}, N: 1, TTL: MinTicketTTL}).Permit
	j.run(Revoke{Policy: "locks", Token: permit.Token})
	j.run(Acquire{Policy: "queue", Ticket: TicketID{0: 1}, N: 1, TTL: MinTicketTTL, Wait: true})
	j.run(&RenewTickets{[]TicketRenewal{{TicketID{0: 1}, MinTicketTTL}}})
	j.run(&PauseKey{Policy: "locks", Key: "0", Duration: 1})
	j.run(ReleaseTicket{TicketID{0: 1}})
	j.run(&Settle{ID: j.run(estimated(1000, Part{Policy: "gcra", Key: "0", Cost: 1})).Reservation.ID, Costs: []int64{2}})
	j.run(&CancelReservation{ID: j.run(estimated(1000, Part{Policy: "gcra", Key: "0", Cost: 1})).Reservation.ID})
	withPermits := j.run(estimated(1000, Part{Policy: "locks", Key: "reserved", Cost: 1, ReservingRule: 1})).Reservation.ID
	j.run(&RenewPermits{ID: withPermits})
	j.run(&Settle{ID: withPermits, Costs: []int64{1}})
	j.run(&Idempotent{Key: IdempotencyKey{0: 1}, Command: NewCheck("window", 1, "0")})
	undone := &Idempotent{Key: IdempotencyKey{0: 2}, Command: &Charge{Parts: []Part{{Policy: "window", Key: "0", Cost: 1}}}}
	j.run(undone)
	j.run(&Undo{undone})
	j.run(j.firstBatch(SequenceID{0: 1}))
	j.run(EndSequence{SequenceID{0: 1}})
	j.run(OnBehalfOf("shop", &Admit{Policy: "slots"}))
	j.run(&SetKeys{Policy: "fair", Changes: []KeyChange{{Key: "0", Fields: FieldBlock, Record: KeyRecord{BlockedUntil: Forever}}}})
	j.run(&Audited{Command: j.workPolicy("new", "limit: 1, period: 1h"), Note: AuditNote{Who: "ann", Role: "operator", What: "policies"}})
	j.run(Alarm{Kind: "clock", Node: "n1"})
	j.run(Digest{})
	j.run(RaiseClusterVersion{})
	j.run(Step{To: j.now + 1})
	j.run(SetBounds{1 << 30})

	fromRegion := &RegionExchange{Exchange: *leaseAndShare("0"), ClusterID: "eu", OwnGeneration: 1}
	fromRegion.EdgeID = "eu"
	j.run(fromRegion)
	j.run(ChangeRegion{Action: RemoveRegion, Name: "eu"})
	j.now += 10_000 // A region can be destroyed only after it has been silent.
	j.run(ChangeRegion{Action: DestroyRegion, Name: "eu"})

	j.run(j.workPolicy("queue", "concurrency: {limit: 100000}"))
	j.run(j.workPolicy("locks", "concurrency: {limit: 2, perKey: true}"))
	j.run(j.workPolicy("window", "limit: 5, period: 1h"))
	j.run(j.workPolicy("gcra", "strategy: gcra, limit: 5, period: 2h"))
	j.run(j.workPolicy("fair", "limit: 5, period: 1h, fairShare: true"))
	j.run(Step{To: j.now + 1})
	for _, name := range slices.Sorted(maps.Keys(workPolicies)) {
		j.run(j.workPolicy(name, "limit: 10, period: week"))
		j.run(Policies{Delete: []string{name}})
	}
	j.putWorkPolicies()
	j.run(Sweep{})
}

// fillState leaves no room in any part of the maximum state size.
func (j workJournal) fillState() { j.run(SetBounds{1}) }

// attemptNewRecords runs each command that adds a record to a table with a bound, which refuses it or evicts another record.
func (j workJournal) attemptNewRecords() {
	j.t.Helper()
	block := &SetKeys{Policy: "window", Changes: []KeyChange{{Key: "new", Fields: FieldBlock, Record: KeyRecord{BlockedUntil: Forever}}}}
	refused := 0
	for _, c := range []Command{
		leaseAndShare("new"),
		&Admit{Policy: "slots", Key: "new"},
		Acquire{Policy: "locks", Key: "new", Ticket: TicketID{0: 2}, N: 1, TTL: MinTicketTTL},
		ReleaseTicket{TicketID{0: 3}},
		estimated(1000, Part{Policy: "gcra", Key: "new", Cost: 1}),
		&Idempotent{Key: IdempotencyKey{0: 1}, Command: NewCheck("window", 1, "new")},
		&Sequenced{Batch: BatchHeader{Sequence: SequenceID{0: 1}, Number: 1}, Command: NewCheck("window", 1, "new")},
		&Audited{Command: block, Note: AuditNote{Who: "ann", Role: "operator", What: "key"}},
		NewCheck("sketch", 1, "new"),
	} {
		if errors.Is(j.attempt(c)[0].Err, ErrExhausted) {
			refused++
		}
	}
	if refused == 0 && !j.m.HasBacklog() {
		j.t.Error("no bound has refused a command")
	}
}

func (j workJournal) fillRecovered() {
	j.putWorkPolicies()
	j.fill(func(key string, _ [16]byte) Command { return NewCheck("gcra", 900, key) })
	j.fill(func(key string, _ [16]byte) Command { return NewCheck("window", 900, key) })
	j.must(Recover{Generation: j.m.NextGeneration(j.now), To: j.now})
	j.reload()
	j.fill(func(key string, _ [16]byte) Command { return incurred([]Part{{Policy: "gcra", Key: key, Cost: 1}}) })
}

// parentReply returns a reply of the root, whose clock equals the region's.
func (j workJournal) parentReply(generation uint64) *ParentReply {
	return &ParentReply{
		Term: j.m.term, SentAt: j.now,
		To: escrow.Holder{Owner: "root", Generation: generation, Incarnation: j.m.Parent().Incarnation, Session: 1, Seq: j.index},
		ParentStatus: ParentStatus{
			PolicyVersion: 1,
			Root:          region.RootClock{ID: "root", RootStamp: j.now, Latest: j.now, PolicyVersion: 1, Rates: clock.DefaultRates()},
		},
	}
}

func (j workJournal) grantOf(key string) *ParentReply {
	reply, window := j.parentReply(1), escrow.Window{Start: j.now - j.now%oneHour, End: j.now - j.now%oneHour + oneHour}
	reply.Grants = []region.Grant{{Policy: "window", Key: key, Window: window, Granted: 10, TTL: 60_000}}
	reply.Shares = []ShareGrant{{"shares", key, share.Share{Generation: 1, Share: 2, Limit: 10, Holders: 1, TTL: 5000}}}
	return reply
}

func (j workJournal) fillRegion() {
	var all Policies
	for _, name := range []string{"window", "gcra", "shares"} {
		all.Put = append(all.Put, j.workPolicy(name, workPolicies[name]).Put...)
	}
	j.run(ParentLost{Lost: LostSession, Incarnation: 7})
	j.run(j.parentReply(1))
	j.run(Mirror{Change: all, Version: 1})
	var replies uint64
	j.fill(func(key string, _ [16]byte) Command {
		reply := j.grantOf(key)
		replies++
		reply.To.Seq += replies
		return reply
	})
	j.index += replies // The numbers of later replies must be higher.
	j.fill(func(key string, _ [16]byte) Command { return leaseAndShare(key) })
}

func (j workJournal) runRegionCommands() {
	j.attempt()
	j.run(j.grantOf("new"))
	j.run(leaseAndShare("new"))
	j.attempt(NewCheck("window", 1, "0"))
	j.run(ReturnCredits{Returns: []CreditReturn{{Policy: "window", Key: "1"}}})
	j.run(ParentLost{Lost: LostContact})
	j.run(ParentLost{Lost: LostClockSample})
	j.run(Step{To: j.now + 1})
	j.run(Mirror{Change: j.workPolicy("window", "limit: 5, period: 1h"), Version: 2})
	j.run(ParentLost{Lost: LostSession, Incarnation: 8, Generation: 2}) // The root was recovered.
	j.run(j.parentReply(2))
	j.run(Mirror{Change: Policies{Delete: []string{"window", "gcra", "shares"}}, Version: 3})
	j.run(ParentLost{Lost: LostSession, Incarnation: 9})
}
