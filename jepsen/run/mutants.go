package run

import (
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/jepsen/report"
)

// A Mutant describes a deliberate bug, the scenario that must catch it, and the verdicts of which
// at least one must fail.
type Mutant struct {
	Name     mutant.Name
	About    string
	Scenario Scenario
	Verdicts []string
}

// Caught reports whether a run caught the mutant: the right verdict failed, and not
// only some other.
func (p Mutant) Caught(r report.Result) bool {
	return slices.ContainsFunc(r.Failed(), func(name string) bool { return slices.Contains(p.Verdicts, name) })
}

// Mutants lists all mutants. The checkers are built with the same mutated state machine as the
// nodes, as they would be with a real bug, so catching a mutant cannot depend on a correct replay.
func Mutants() []Mutant {
	newMutant := func(name mutant.Name, about, verdict, workload string, edit func(*Scenario), nemeses ...string) Mutant {
		s := DefaultScenario()
		s.Name, s.Workload, s.Nemeses, s.Time = string(name), workload, nemeses, 12*time.Second
		if edit != nil {
			edit(&s)
		}
		return Mutant{Name: name, About: about, Scenario: s, Verdicts: []string{verdict}}
	}
	far := func(s *Scenario) { s.Edges = 2 }
	return []Mutant{
		newMutant(mutant.ForgetUsed, "a budget that is granted in full is forgotten, and granted again", "I1 limit", "hot", nil),
		newMutant(mutant.GrantTwice, "a repeated exchange is granted twice what it asks for", "I4 repeats", "hot", nil),
		newMutant(mutant.TTLToEnd, "a ttl reaches the end of its window, less nothing for rounding", "I7 clock", "boundaries", nil),
		newMutant(mutant.DropSessions, "a restored replica has lost the sessions", "I9 replicas", "hot", func(s *Scenario) { s.Compact = true },
			"kill-minority"),
		newMutant(mutant.StampEarly, "the stamp is read before the batch is closed", "I7 clock", "hot", nil),
		newMutant(mutant.AckEarly, "an exchange is answered before its entry is committed", "I3 acknowledged", "hot", nil, "partition-leader"),
		newMutant(mutant.WallClock, "a new leader continues from its wall clock", "I7 clock", "hot", nil, "clock-bump+leader-transfer"),
		newMutant(mutant.ReadLate, "an edge reads its clock after the reply instead of before sending", "I1 owner", "boundaries",
			nil, "link-delay"),
		newMutant(mutant.NoMargin, "an edge spends for the whole ttl by its own clock", "I1 owner", "zipf",
			func(s *Scenario) { s.DriftPPM = 100_000 }, "clock-drift"),
		newMutant(mutant.NoStretch, "a step of the clock ends windows with credits out", "I1 owner", "returns", nil, "clock-step"),
		newMutant(mutant.SameHolder, "an edge that starts again is the holder that it was", "I1 limit", "returns", nil, "edge-crash"),
		newMutant(mutant.ReturnEarly, "an edge reports credits as returned before it takes them away", "I1 limit", "hot", nil, "link-delay"),
		newMutant(mutant.LocalRead, "a peek is answered by any node from what it has applied", "P3 order", "strict", nil),
		newMutant(mutant.CheckTwice, "a call that was forwarded and takes long is forwarded again", "P1 decided", "strict", nil),
		newMutant(mutant.KeyIgnored, "a call that is repeated under its idempotency key counts again", "P1 decided", "debits", nil),
		newMutant(mutant.StrictApart, "strict checks do not see what edges have been granted", "P2 limits", "mixed", nil),
		newMutant(mutant.SlotNotKept, "a heartbeat is answered and keeps no slot", "P5 slots", "slots", nil),
		newMutant(mutant.SlotRevived, "a heartbeat brings a slot back that had ended", "P5 slots", "slots", nil),
		newMutant(mutant.SlotForgotten, "a restored replica has lost the slots", "I9 replicas", "slots", func(s *Scenario) { s.Compact = true },
			"kill-minority"),
		newMutant(mutant.PermitNotKept, "a renewal of permits is answered and keeps none", "P5 slots", "slots", nil),
		newMutant(mutant.SharesApart, "shares of a concurrency limit do not see slots and permits", "P5 slots", "guards", nil),
		newMutant(mutant.UseUnseen, "what an edge has in flight beyond its share is given to others", "P5 slots", "guards", nil),
		newMutant(mutant.NoFence, "an edge that receives nothing goes on with its share", "P5 slots", "guards", nil, "edge-pause-long"),
		newMutant(mutant.DebitForgotten, "a restored replica has lost what meters counted", "I9 replicas", "debits",
			func(s *Scenario) { s.Compact = true }, "kill-minority"),
		newMutant(mutant.PoolDropped, "a policy that is deleted takes along what was debited of a shared budget", "P4 debits", "debits", nil),
		newMutant(mutant.TenantEvicted, "a tenant is forgotten with what it used, to make room for others", "P6 shares", "shares", nil),
		newMutant(mutant.TenantUnexpected, "who was there in the window before is not expected", "P6 shares", "shares",
			func(s *Scenario) { s.Time = 20 * time.Second }),
		newMutant(mutant.TenantSwept, "a tenant is forgotten when its window ends, and not when it is no longer expected",
			"P6 shares", "shares", func(s *Scenario) { s.Time = 20 * time.Second }),
		newMutant(mutant.ReturnTwice, "what an edge returns of a tenant's share comes back twice", "P6 shares", "shares", nil),
		newMutant(mutant.LentFree, "tokens that edges lease do not count for others", "P4 debits", "debits", nil),
		newMutant(mutant.OwnSweep, "a region forgets an escrow when its own clock says that the window is over", "F2 escrow",
			"regions", far, "region-clock-step"),
		newMutant(mutant.AnchorLate, "a region reads its clock when the root's answer comes, instead of before it asks",
			"F2 escrow", "regions", far, "wan-late"),
		newMutant(mutant.ReserveFree, "the root grants what regions have as their guaranteed minimums", "F1 regions", "regions", far, "wan-cut"),
		newMutant(mutant.VoteForgotten, "a node that has lost its log comes back as who it was", "identity", "hot", nil, "disk-lose-log"),
		newMutant(mutant.RecordUnchecked, "the log store does not verify the checksums of entries", "identity", "hot", nil, "disk-flip-record"),
		newMutant(mutant.TwinJoins, "a node is added beside one of the same name that runs", "identity", "hot", nil, "duplicate-init"),
		newMutant(mutant.FounderTime, "a cluster begins with the time of the node that bootstraps it", "cluster time", "hot",
			func(s *Scenario) { s.InitiatorClock = 10 * year }),
		newMutant(mutant.SealAged, "a recovery waits for leases that are as old as the backup, and not for newer ones",
			"I1 limit", "long", nil, "recover-backup"),
		newMutant(mutant.NoSync, "the log store answers before the disk has what it wrote", "I3 acknowledged", "hot", nil, "power-cut-all"),
	}
}
