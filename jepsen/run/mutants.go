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
	longCut := func(s *Scenario) { s.Edges, s.Time = 1, DefaultScenario().Time }
	return []Mutant{
		newMutant(mutant.ForgetUsed, "resets a budget that is fully granted, so that it is granted again", "I1 limit", "hot", nil),
		newMutant(mutant.GrantTwice, "grants a repeated exchange twice what it requests", "I4 repeats", "hot", nil),
		newMutant(mutant.TTLToEnd, "lets a lease TTL reach the end of its window, with no allowance for rounding",
			"I7 clock", "boundaries", nil),
		newMutant(mutant.DropSessions, "loses the sessions when a replica is restored from a snapshot", "I9 replicas",
			"hot", func(s *Scenario) { s.Compact = true },
			"kill-minority"),
		newMutant(mutant.StampEarly, "reads the stamp of a log entry before its batch is finished", "I7 clock", "hot", nil),
		newMutant(mutant.AckEarly, "responds to an exchange before its log entry is committed", "I3 acknowledged",
			"hot", nil, "partition-leader"),
		newMutant(mutant.WallClock, "makes a new leader continue the cluster clock from its own wall clock", "I7 clock",
			"hot", nil, "clock-bump+leader-transfer"),
		newMutant(mutant.ReadLate, "makes an edge start a lease when the response arrives instead of when the request is sent",
			"I1 owner", "boundaries",
			nil, "link-delay"),
		newMutant(mutant.NoMargin, "makes an edge spend credits for the whole TTL, with no margin for clock drift", "I1 owner", "zipf",
			func(s *Scenario) { s.DriftPPM = 100_000 }, "clock-drift"),
		newMutant(mutant.NoStretch, "lets a clock step end windows that have outstanding credits", "I1 owner", "returns",
			nil, "clock-step"),
		// This mutant does harm only if an edge restarts within the window in which it crashed.
		newMutant(mutant.SameHolder, "makes a restarted edge reuse the incarnation of its previous run", "I1 limit",
			"long", nil, "edge-crash"),
		newMutant(mutant.ReturnEarly, "makes an edge report credits as returned while it can still spend them", "I1 limit",
			"hot", nil, "link-delay"),
		newMutant(mutant.LocalRead, "lets any node serve a Peek from its own replica, without a read barrier", "P3 order", "strict", nil),
		newMutant(mutant.CheckTwice, "forwards a call to the leader again if the first attempt is slow", "P1 decided", "strict", nil),
		newMutant(mutant.KeyIgnored, "ignores idempotency keys, so that a retried call counts again", "P1 decided", "debits", nil),
		newMutant(mutant.BatchForgotten, "ignores the stored responses of an edge's batches, so that a retried item counts again",
			"P1 decided", "strict", nil),
		newMutant(mutant.StrictApart, "makes strict checks ignore the credits that were granted to edges", "P2 limits", "mixed", nil),
		newMutant(mutant.SlotNotKept, "acknowledges a heartbeat without renewing its slots", "P5 slots", "slots", nil),
		newMutant(mutant.SlotRevived, "lets a heartbeat revive a slot that has already ended", "P5 slots", "slots", nil),
		newMutant(mutant.SlotForgotten, "loses the slots when a replica is restored from a snapshot", "I9 replicas",
			"slots", func(s *Scenario) { s.Compact = true },
			"kill-minority"),
		newMutant(mutant.PermitNotKept, "acknowledges a renewal of permits without renewing them", "P5 slots", "slots", nil),
		newMutant(mutant.ExpiryFreesPermits, "releases the permits of a reservation when it expires", "P5 slots", "mixed", nil),
		newMutant(mutant.CancellationFreesPermits, "releases the permits of a reservation that an operator cancels",
			"P5 slots", "mixed", nil),
		newMutant(mutant.SharesApart, "computes the shares of a concurrency limit without regard to slots and permits",
			"P5 slots", "guards", nil),
		newMutant(mutant.InflightIgnored, "ignores an edge's in-flight count, "+
			"so that capacity that the edge uses beyond its share is granted to others", "P5 slots", "guards", nil),
		newMutant(mutant.NoFence, "lets an edge that gets no responses keep using its share of a concurrency limit",
			"P5 slots", "guards", nil, "edge-pause-long"),
		newMutant(mutant.DebitForgotten, "loses the debits of token budgets when a replica is restored from a snapshot", "I9 replicas",
			"debits", func(s *Scenario) { s.Compact = true }, "kill-minority"),
		newMutant(mutant.PoolDropped, "discards the debits of a shared token budget when one of its policies is deleted",
			"P4 debits", "debits", nil),
		newMutant(mutant.TenantEvicted, "evicts a tenant together with its usage to make space for other tenants",
			"P6 shares", "shares", nil),
		newMutant(mutant.TenantUnexpected, "holds nothing back for the tenants that were active in the previous window",
			"P6 shares", "shares",
			func(s *Scenario) { s.Time = 20 * time.Second }),
		newMutant(mutant.TenantSwept, "deletes a tenant when its window ends, although the tenant is still expected to return",
			"P6 shares", "shares", func(s *Scenario) { s.Time = 20 * time.Second }),
		newMutant(mutant.ReturnTwice, "counts the credits that an edge returns to a tenant's share twice", "P6 shares", "shares", nil),
		newMutant(mutant.LeasedIsUsed, "denies a request with the reason LIMIT if only leased credits are left",
			"G8 denials", "mixed", nil),
		newMutant(mutant.NoRecall, "denies a request without recalling the leased credits", "G8 denials", "mixed", nil),
		newMutant(mutant.NoNotice, "lets a request wait for a recall of which the holders get no notice", "G8 denials", "mixed", nil),
		newMutant(mutant.GrantInRecall, "grants leases while credits are being recalled", "G8 denials", "hot", nil),
		newMutant(mutant.DenialKept, "makes an edge repeat a denial until its retry time", "G8 denials", "long", nil),
		newMutant(mutant.DenialAnyCost, "makes an edge repeat a denial for requests with a lower cost", "G8 denials", "hot", nil),
		newMutant(mutant.ResetClears, "makes a reset replace the key's ledger with an empty one", "I2 conservation", "limits", nil),
		newMutant(mutant.ForgiveTwice, "lets a repeated reset or refund give back the same usage again", "K1 keys", "limits", nil),
		newMutant(mutant.RefundUncapped, "lets a refund give back more than the key has used", "K1 keys", "limits", nil),
		newMutant(mutant.ResetNoRecall, "resets a key without recalling its leases first", "K1 keys", "limits", nil),
		newMutant(mutant.BlockNoRecall, "blocks a key or lowers its limit without recalling its leases", "K1 keys", "limits", nil),
		newMutant(mutant.LeaseIgnoresLimit, "leases the policy's limit to a key that has its own", "I2 conservation", "limits", nil),
		newMutant(mutant.LeaseIgnoresBlock, "grants and renews the leases of a blocked key", "K1 keys", "limits", nil),
		newMutant(mutant.KeysForgotten, "loses the key records when a replica is restored from a snapshot", "I9 replicas",
			"limits", func(s *Scenario) { s.Compact = true }, "kill-minority"),
		newMutant(mutant.KeysUnrecovered, "loses the key records in a recovery", "K1 keys", "limits", nil, "recover-newest"),
		newMutant(mutant.OwnSweep, "makes a region delete an escrow when its own clock, not the root's, has passed the end of the window",
			"F2 escrow",
			"regions", far, "region-clock-step"),
		newMutant(mutant.SampleLate,
			"makes a region take its clock sample when the parent's response arrives instead of when the request is sent",
			"F2 escrow", "regions", far, "wan-late"),
		newMutant(mutant.NotDoubled, "charges a cost only once to the half of a delegated key", "G11 limit", "homes", far, "wan-root"),
		newMutant(mutant.FallbackAlways, "makes a region use its fallbacks although it reaches its parent", "G12 use",
			"fallbacks", longCut, "wan-long"),
		newMutant(mutant.FallbackUncounted, "makes a fallback count nothing of what it admits", "G12 limit",
			"fallbacks", longCut, "wan-long"),
		newMutant(mutant.FallbackUnused, "keeps a region that is cut off from using its fallbacks", "G12 service",
			"fallbacks", longCut, "wan-long"),
		newMutant(mutant.VoteForgotten, "lets a node that has lost its log rejoin under its old Raft identity", "identity",
			"hot", nil, "disk-lose-log"),
		newMutant(mutant.RecordUnchecked, "makes the log store skip the checksums of entries", "identity", "hot", nil, "disk-flip-record"),
		newMutant(mutant.WatermarkIgnored, "lets a node start although the end of its log is lost", "identity", "hot",
			nil, "disk-lose-tail"),
		newMutant(mutant.DuplicateJoins, "adds a node although a running member has the same name", "identity", "hot",
			nil, "duplicate-init"),
		newMutant(mutant.InitiatorTime, "starts the cluster clock from the wall clock of the bootstrap's initiator alone",
			"cluster time", "hot",
			func(s *Scenario) { s.InitiatorClock = 10 * year }),
		newMutant(mutant.HoldAged, "starts the recovery hold at the time of the backup, so that it does not cover leases granted later",
			"I1 limit", "long", nil, "recover-backup"),
		// The run has time for only one power cut. After it, a node may truncate its log, which seals a segment.
		// A second cut would lose the index of that segment, and the node would refuse to start.
		newMutant(mutant.NoSync, "makes the log store acknowledge writes before they are synced to disk", "I3 acknowledged",
			"hot", func(s *Scenario) { s.Time = 7 * time.Second }, "power-cut-all"),
	}
}
