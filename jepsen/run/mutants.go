package run

import (
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/report"
	"github.com/tkcoord/tkcoord/jepsen/workload"
)

// A Mutant names a bug of package mutant, the scenario that must catch it, and the verdicts of which
// at least one must fail.
type Mutant struct {
	Name     string
	Scenario Scenario
	Verdicts []string
}

// Caught reports whether a run caught the mutant: the right verdict failed, and not
// only some other.
func (p Mutant) Caught(r report.Result) bool {
	return slices.ContainsFunc(r.Failed(), func(name string) bool { return slices.Contains(p.Verdicts, name) })
}

// Mutants lists the mutants that the fault suite must catch. The checkers are built with the same
// mutated state machine as the nodes, as they would be with a real bug, so catching a mutant cannot
// depend on a correct replay.
func Mutants() []Mutant {
	newMutant := func(name, verdict, workload string, edit func(*Scenario), nemeses ...string) Mutant {
		s := DefaultScenario()
		s.Name, s.Workload, s.Nemeses, s.Time = name, workload, nemeses, 12*time.Second
		if edit != nil {
			edit(&s)
		}
		return Mutant{Name: name, Scenario: s, Verdicts: []string{verdict}}
	}
	far := func(s *Scenario) { s.Edges = 2 }
	longCut := func(s *Scenario) { s.Edges, s.Time = 1, DefaultScenario().Time }
	// blackBox is for the mutants that a user's run must catch too, from the clients' records alone.
	blackBox := func(name, verdict string) Mutant {
		return newMutant(name, verdict, workload.AllKinds, func(s *Scenario) { s.Name, s.Edges = name+"-black-box", 2 })
	}
	return []Mutant{
		newMutant("forget-used", "I1 limit", "hot", nil),
		newMutant("grant-twice", "I4 repeats", "hot", nil),
		newMutant("ttl-to-end", "I7 clock", "boundaries", nil),
		newMutant("drop-sessions", "I9 replicas", "hot", func(s *Scenario) { s.Compact = true }, "kill-minority"),
		newMutant("stamp-early", "I7 clock", "hot", nil),
		newMutant("ack-early", "I3 acknowledged", "hot", nil, "partition-leader"),
		newMutant("wall-clock", "I7 clock", "hot", nil, "clock-bump+leader-transfer"),
		newMutant("read-late", "I1 owner", "boundaries", nil, "link-delay"),
		newMutant("no-margin", "I1 owner", "zipf", func(s *Scenario) { s.DriftPPM = 100_000 }, "clock-drift"),
		newMutant("no-stretch", "I1 owner", "returns", nil, "clock-step"),
		// This mutant does harm only if an edge restarts within the window in which it crashed.
		newMutant("same-holder", "I1 limit", "long", nil, "edge-crash"),
		newMutant("return-early", "I1 limit", "hot", nil, "link-delay"),
		newMutant("local-read", "P3 order", "strict", nil),
		newMutant("check-twice", "P1 decided", "strict", nil),
		newMutant("key-ignored", "P1 decided", "debits", nil),
		newMutant("batch-forgotten", "P1 decided", "strict", nil),
		newMutant("strict-apart", "P2 limits", "mixed", nil),
		newMutant("slot-not-kept", "P5 slots", "slots", nil),
		newMutant("slot-revived", "P5 slots", "slots", nil),
		newMutant("slot-forgotten", "I9 replicas", "slots", func(s *Scenario) { s.Compact = true }, "kill-minority"),
		newMutant("permit-not-kept", "P5 slots", "slots", nil),
		newMutant("expiry-frees-permits", "P5 slots", "mixed", nil),
		newMutant("cancellation-frees-permits", "P5 slots", "mixed", nil),
		newMutant("shares-apart", "P5 slots", "concurrency", nil),
		newMutant("inflight-ignored", "P5 slots", "concurrency", nil),
		newMutant("no-fence", "P5 slots", "concurrency", nil, "edge-pause-long"),
		newMutant("debit-forgotten", "I9 replicas", "debits", func(s *Scenario) { s.Compact = true }, "kill-minority"),
		newMutant("pool-dropped", "P4 debits", "debits", nil),
		newMutant("tenant-evicted", "P6 shares", "shares", nil),
		newMutant("tenant-unexpected", "P6 shares", "shares", func(s *Scenario) { s.Time = 20 * time.Second }),
		newMutant("tenant-swept", "P6 shares", "shares", func(s *Scenario) { s.Time = 20 * time.Second }),
		newMutant("return-twice", "P6 shares", "shares", nil),
		newMutant("leased-is-used", "G8 denials", "mixed", nil),
		newMutant("no-recall", "G8 denials", "mixed", nil),
		newMutant("no-notice", "G8 denials", "mixed", nil),
		newMutant("grant-in-recall", "G8 denials", "hot", nil),
		newMutant("denial-kept", "G8 denials", "long", nil),
		newMutant("denial-any-cost", "G8 denials", "hot", nil),
		newMutant("reset-clears", "I2 conservation", "limits", nil),
		newMutant("forgive-twice", "K1 keys", "limits", nil),
		newMutant("refund-uncapped", "K1 keys", "limits", nil),
		newMutant("reset-no-recall", "K1 keys", "limits", nil),
		newMutant("block-no-recall", "K1 keys", "limits", nil),
		newMutant("lease-ignores-limit", "I2 conservation", "limits", nil),
		newMutant("lease-ignores-block", "K1 keys", "limits", nil),
		newMutant("keys-forgotten", "I9 replicas", "limits", func(s *Scenario) { s.Compact = true }, "kill-minority"),
		newMutant("keys-unrecovered", "K1 keys", "limits", nil, "recover-newest"),
		newMutant("own-sweep", "F2 escrow", "regions", far, "region-clock-step"),
		newMutant("sample-late", "F2 escrow", "regions", far, "wan-late"),
		newMutant("not-doubled", "G11 limit", "homes", far, "wan-root"),
		newMutant("fallback-always", "G12 use", "fallbacks", longCut, "wan-long"),
		newMutant("fallback-uncounted", "G12 limit", "fallbacks", longCut, "wan-long"),
		newMutant("fallback-unused", "G12 service", "fallbacks", longCut, "wan-long"),
		newMutant("undo-unsent", "invoice", "invoice", nil, "kill-leader"),
		newMutant("undo-twice", "invoice", "invoice", nil),
		newMutant("undo-bars-nothing", "invoice", "invoice", nil),
		newMutant("vote-forgotten", "identity", "hot", nil, "disk-lose-log"),
		newMutant("record-unchecked", "identity", "hot", nil, "disk-flip-record"),
		newMutant("watermark-ignored", "identity", "hot", nil, "disk-lose-tail"),
		newMutant("duplicate-joins", "identity", "hot", nil, "duplicate-init"),
		newMutant("initiator-time", "cluster time", "hot", func(s *Scenario) { s.InitiatorClock = 10 * year }),
		newMutant("hold-aged", "I1 limit", "long", nil, "recover-backup"),
		// The run has time for only one power cut. After it, a node may truncate its log, which seals a segment.
		// A second cut would lose the index of that segment, and the node would refuse to start.
		newMutant("nosync", "I3 acknowledged", "hot", func(s *Scenario) { s.Time = 7 * time.Second }, "power-cut-all"),
		blackBox("strict-apart", "no excess"),
		blackBox("tenant-evicted", "no excess"),
		blackBox("shares-apart", "no excess"),
	}
}
