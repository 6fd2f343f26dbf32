package fsm

import (
	"bytes"
	"errors"
	"math"
	"reflect"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// decodeEntry decodes a finished entry into commands of the same types that were added to it.
func decodeEntry(entry []byte) (header, []Command, error) {
	h, r, err := openEntry(entry)
	if err != nil {
		return h, nil, err
	}
	var cmds []Command
	for range h.count {
		c, err := r.decodeCommand()
		if err != nil {
			return h, nil, err
		}
		cmds = append(cmds, withoutMessages(c))
	}
	return h, cmds, r.err
}

// withoutMessages returns a decoded command without the messages of its policies, which only the decoder sets.
func withoutMessages(c Command) Command {
	switch c := c.(type) {
	case Policies:
		c.messages = nil
		return c
	case Bootstrap:
		c.messages = nil
		return c
	case *Audited:
		return &Audited{Command: withoutMessages(c.Command), Note: c.Note}
	}
	return c
}

// TestCodecRoundTrip checks that every command decodes to the value that was encoded.
func TestCodecRoundTrip(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		cmds := rapid.SliceOfN(drawCommand(), 0, 5).Draw(t, "commands")
		stamp := clock.Millis(rapid.Int64Range(0, int64(clock.MaxInstant)).Draw(t, "stamp"))
		proposer := rapid.Uint64().Draw(t, "proposer")
		var b Batch
		for _, c := range cmds {
			b.AddEncoded(Encode(c))
		}
		entry := b.Finish(stamp, proposer)
		h, got, err := decodeEntry(entry)
		if err != nil || h != (header{OldestFormat, 0, stamp, proposer, len(cmds)}) || !reflect.DeepEqual(got, some(cmds)) {
			t.Fatalf("got %+v, %+v, %v; want %+v at %d from %d", h, got, err, cmds, stamp, proposer)
		}
		if Proposer(entry) != proposer {
			t.Fatalf("Proposer() = %d, want %d", Proposer(entry), proposer)
		}
		var again Batch
		for _, c := range got {
			again.Add(c)
		}
		if !bytes.Equal(again.Finish(stamp, proposer), entry) {
			t.Fatal("the entry is other bytes when encoded again")
		}
	})
}

func drawCommand() *rapid.Generator[Command] {
	text := rapid.StringN(0, 20, 40)
	name := rapid.StringN(1, 20, 40) // appendOptionalRequested relies on Validate to refuse an empty name.
	millis := rapid.Custom(func(t *rapid.T) clock.Millis {
		return clock.Millis(rapid.Int64Range(0, int64(clock.MaxInstant)).Draw(t, "ms"))
	})
	credits := rapid.Custom(func(t *rapid.T) escrow.Credits {
		return escrow.Credits(rapid.Int64Range(0, int64(escrow.MaxCredits)).Draw(t, "credits"))
	})
	ppm := rapid.Custom(func(t *rapid.T) clock.PPM {
		return clock.PPM(rapid.Int64Range(0, int64(clock.MaxRate)).Draw(t, "ppm"))
	})
	bound := rapid.IntRange(0, math.MaxInt)
	cost := rapid.Int64Range(1, strategy.MaxCost)
	ask := rapid.Custom(func(t *rapid.T) LeaseRequest {
		return LeaseRequest{
			Policy: text.Draw(t, "policy"), Key: text.Draw(t, "key"), Window: millis.Draw(t, "window"),
			Used: credits.Draw(t, "used"), Returned: credits.Draw(t, "returned"), Need: credits.Draw(t, "need"),
			Want: credits.Draw(t, "want"), Expect: credits.Draw(t, "expect"),
		}
	})
	// Package policyproto tests that each field of a policy survives.
	pol := rapid.Custom(func(t *rapid.T) policy.Policy {
		return policy.Policy{Name: text.Draw(t, "name"), Limit: credits.Draw(t, "limit"), Shadow: rapid.Bool().Draw(t, "shadow")}
	})
	note := rapid.Custom(func(t *rapid.T) AuditNote {
		n := AuditNote{Wall: millis.Draw(t, "wall"), Outcome: AuditOutcome(rapid.IntRange(0, int(numAuditOutcomes)-1).Draw(t, "outcome")),
			Denied: rapid.Bool().Draw(t, "denied"), Skipped: rapid.Uint64().Draw(t, "skipped"), Ends: rapid.Uint64().Draw(t, "ends")}
		for _, s := range n.texts() {
			*s = text.Draw(t, "text")
		}
		return n
	})
	var command func(t *rapid.T, least, most Kind) Command
	storable := func(t *rapid.T) Command {
		kind := rapid.SampledFrom([]Kind{KindCharge, KindFleetLease, KindAdmit}).Draw(t, "storable")
		return command(t, kind, kind)
	}
	command = func(t *rapid.T, least, most Kind) Command {
		isUsed := func(k int) bool { return commands[k].run != nil }
		switch Kind(rapid.IntRange(int(least), int(most)).Filter(isUsed).Draw(t, "kind")) {
		case KindBootstrap:
			return Bootstrap{ClusterID: text.Draw(t, "cluster"), Settings: Settings{
				Rates:       clock.Rates{Drift: ppm.Draw(t, "drift"), Slew: ppm.Draw(t, "slew")},
				MaxLeaseTTL: millis.Draw(t, "longest"), SessionIdle: millis.Draw(t, "idle"),
				MaxStateBytes: bound.Draw(t, "stateBytes"), MaxHolders: bound.Draw(t, "holders"),
				MaxAudits: bound.Draw(t, "audits"), MaxAuditBytes: bound.Draw(t, "auditBytes"),
			}, At: millis.Draw(t, "at"), Policies: some(rapid.SliceOfN(pol, 0, 3).Draw(t, "policies")), AuditNote: note.Draw(t, "asked")}
		case KindStep:
			return Step{To: millis.Draw(t, "to")}
		case KindExchange:
			return &Exchange{
				EdgeID: text.Draw(t, "edge"), Incarnation: rapid.Uint64().Draw(t, "incarnation"),
				Session: escrow.HolderID(rapid.Uint64().Draw(t, "session")), Seq: rapid.Uint64().Draw(t, "seq"),
				Leases: some(rapid.SliceOfN(ask, 0, 3).Draw(t, "asks")),
			}
		case KindPolicies:
			return Policies{
				Put:    some(rapid.SliceOfN(pol, 0, 3).Draw(t, "put")),
				Delete: some(rapid.SliceOfN(text, 0, 3).Draw(t, "delete")), ExpectVersion: rapid.Uint64().Draw(t, "expect"),
			}
		case KindAlarm:
			return Alarm{
				Kind: text.Draw(t, "kind"), Node: text.Draw(t, "node"), Detail: text.Draw(t, "detail"),
				Clear: rapid.Bool().Draw(t, "clear"),
			}
		case KindCharge:
			return drawCharge(t, name, text, cost)
		case KindFleetLease:
			return &FleetLease{Policy: text.Draw(t, "policy"), Key: text.Draw(t, "key"), Wants: cost.Draw(t, "wants")}
		case KindAdmit:
			c := &Admit{Policy: text.Draw(t, "policy"), Key: text.Draw(t, "key")}
			copy(c.Nonce[:], rapid.SliceOfN(rapid.Byte(), 16, 16).Draw(t, "nonce"))
			return c
		case KindRelease:
			return &Release{LeaseID: text.Draw(t, "lease"), Dropped: rapid.Bool().Draw(t, "dropped")}
		case KindAcquire:
			return Acquire{
				Policy: text.Draw(t, "policy"), Key: text.Draw(t, "key"), Ticket: TicketID{rapid.Byte().Draw(t, "ticket")},
				N:     int64(rapid.IntRange(1, concurrency.MaxMaxLimit).Draw(t, "n")),
				Token: rapid.Uint64().Draw(t, "token"),
				TTL:   clock.Millis(rapid.Int64Range(int64(MinTicketTTL), int64(MaxTicketTTL)).Draw(t, "ttl")),
				Wait:  rapid.Bool().Draw(t, "wait"), Holder: "e",
			}
		case KindReleaseTicket:
			return ReleaseTicket{TicketID{rapid.Byte().Draw(t, "ticket")}}
		case KindRenewTickets:
			return &RenewTickets{[]TicketRenewal{{TicketID{rapid.Byte().Draw(t, "ticket")}, MinTicketTTL}, {TTL: MaxTicketTTL}}}
		case KindPauseKey:
			return &PauseKey{Policy: name.Draw(t, "policy"), Key: text.Draw(t, "key"), Duration: millis.Draw(t, "duration") % MaxPause}
		case KindRevoke:
			return Revoke{Policy: text.Draw(t, "policy"), Token: rapid.Uint64().Draw(t, "token")}
		case KindHeartbeat:
			return &Heartbeat{LeaseIDs: some(rapid.SliceOfN(text, 0, 3).Draw(t, "leases"))}
		case KindIdempotent:
			return &Idempotent{
				Key: IdempotencyKey(rapid.SliceOfN(rapid.Byte(), 16, 16).Draw(t, "id")), Command: storable(t),
			}
		case KindSequenced:
			h := BatchHeader{
				Sequence: SequenceID{rapid.Byte().Draw(t, "sequence")}, Epoch: rapid.Uint64().Draw(t, "epoch"),
				Number: rapid.Uint64Min(1000).Draw(t, "number"), Nonce: rapid.Uint64().Draw(t, "nonce"),
				Unacknowledged: some(rapid.SliceOfNDistinct(rapid.Uint64Range(1, 999), 0, 3, rapid.ID).Draw(t, "unacknowledged")),
			}
			slices.Sort(h.Unacknowledged)
			position := rapid.IntRange(0, MaxBatchItems-1).Draw(t, "position")
			return &Sequenced{Batch: h, Position: position, Command: storable(t)}
		case KindUndo:
			kind := rapid.SampledFrom([]Kind{KindIdempotent, KindSequenced}).Draw(t, "undone")
			return &Undo{Request: command(t, kind, kind)}
		case KindEndSequence:
			return EndSequence{SequenceID{rapid.Byte().Draw(t, "sequence")}}
		case KindRaiseClusterVersion:
			return RaiseClusterVersion{}
		case KindRecover:
			return Recover{
				Generation: rapid.Uint64Range(0, MaxGeneration).Draw(t, "generation"), To: millis.Draw(t, "to"),
				Reopen: rapid.Bool().Draw(t, "reopen"), AuditNote: note.Draw(t, "asked"),
			}
		case KindAudited:
			c := &Audited{Note: note.Draw(t, "note")}
			if rapid.Bool().Draw(t, "do") {
				c.Command = command(t, KindPolicies, KindPolicies)
			}
			return c
		}
		return Digest{}
	}
	return rapid.Custom(func(t *rapid.T) Command {
		if rapid.IntRange(0, 9).Draw(t, "later kind") == 9 {
			kind := rapid.SampledFrom([]Kind{KindRenewTickets, KindSequenced, KindEndSequence, KindUndo, KindPauseKey}).Draw(t, "which")
			return command(t, kind, kind)
		}
		return command(t, KindBootstrap, KindRevoke)
	})
}

// some returns nil for an empty list, because an empty list is decoded as nil.
func some[T any](list []T) []T {
	if len(list) == 0 {
		return nil
	}
	return list
}

// TestUnreadableIsNotProposed checks that Encode panics on a command that the decoder would refuse,
// because such a command in the log would halt every replica permanently. Validate, which the
// services call, must refuse the command first. It once accepted a policy name of 257 bytes, and a
// lease request with a window in the year 10001.
func TestUnreadableIsNotProposed(t *testing.T) {
	long := strings.Repeat("x", 5000)
	good := LeaseRequest{Policy: "p", Key: "k", Need: 1, Want: 1}
	with := func(change func(*LeaseRequest)) *Exchange {
		a := good
		change(&a)
		return &Exchange{EdgeID: "e", Incarnation: 1, Seq: 1, Leases: []LeaseRequest{a}}
	}
	settings := func(change func(*Settings)) Bootstrap {
		s := DefaultSettings()
		change(&s)
		return Bootstrap{ClusterID: "c", Settings: s}
	}
	for _, tc := range []struct {
		name  string
		cmd   Command
		field string
	}{
		{"policy name", with(func(a *LeaseRequest) { a.Policy = long[:policy.MaxNameLen+1] }), "policy"},
		{"key", with(func(a *LeaseRequest) { a.Key = long[:MaxKeyLen+1] }), "key"},
		{"window", with(func(a *LeaseRequest) { a.Window = clock.MaxInstant + 1 }), "window_start_ms"},
		{"negative window", with(func(a *LeaseRequest) { a.Window = -1 }), "window_start_ms"},
		{"used", with(func(a *LeaseRequest) { a.Window, a.Used = 1, escrow.MaxCredits+1 }), "used"},
		{"returned", with(func(a *LeaseRequest) { a.Window, a.Returned = 1, -1 }), "returned"},
		{"want", with(func(a *LeaseRequest) { a.Want = escrow.MaxCredits + 1 }), "want"},
		{"expect", with(func(a *LeaseRequest) { a.Expect = -1 }), "expected_demand"},
		{"need", with(func(a *LeaseRequest) { a.Need = -1 }), "need"},
		{"edge id", &Exchange{EdgeID: long[:MaxEdgeIDLen+1], Incarnation: 1, Seq: 1}, "edge_id"},
		{"lease requests", &Exchange{
			EdgeID: "e", Incarnation: 1, Seq: 1, Leases: make([]LeaseRequest, MaxLeaseRequests+1),
		}, "lease_requests"},
		{"cluster id", Bootstrap{ClusterID: long, Settings: DefaultSettings()}, "cluster_id"},
		{"drift", settings(func(s *Settings) { s.Rates.Drift = clock.MaxRate + 1 }), "rates"},
		{"slew", settings(func(s *Settings) { s.Rates.Slew = -1 }), "rates"},
		{"maximum lease TTL", settings(func(s *Settings) { s.MaxLeaseTTL = -1 }), "max_lease_ttl"},
		{"session idle", settings(func(s *Settings) { s.SessionIdle = clock.MaxInstant + 1 }), "session_idle"},
		{"maximum state size", settings(func(s *Settings) { s.MaxStateBytes = -1 }), "max_state_bytes"},
		{"holders", settings(func(s *Settings) { s.MaxHolders = -1 }), "max_holders"},
		{"new maximum state size", SetBounds{-1}, "max_state_bytes"},
		{"step", Step{To: clock.MaxInstant + 1}, "to"},
		{"step back", Step{To: -1}, "to"},
		{"put", Policies{Put: make([]policy.Policy, maxPolicyBatch+1)}, "put"},
		{"policy", Policies{Put: []policy.Policy{{Name: long}}}, "put[0]"},
		{"text of a policy", Policies{Put: []policy.Policy{withPattern(fixed("p", 1, 1), "\xff")}}, "put[0]"},
		{"delete", Policies{Delete: make([]string, maxPolicyBatch+1)}, "delete"},
		{"deleted name", Policies{Delete: []string{"a", long}}, "delete[1]"},
		{"alarm kind", Alarm{Kind: long[:65], Node: "n"}, "kind"},
		{"alarm node", Alarm{Kind: "k", Node: long[:maxNodeIDLen+1]}, "node_id"},
		{"check of a policy", NewCheck(long, 1, "k"), "policy"},
		{"keys", NewCheck("p", 1, make([]string, MaxCheckKeys+1)...), "keys"},
		{"key of a check", NewCheck("p", 1, "a", long), "keys[1]"},
		{"cost", NewCheck("p", strategy.MaxCost+1, "k"), "cost"},
		{"negative cost", NewCheck("p", -1, "k"), "cost"},
		{"no estimate", estimated(1, Part{Policy: "p"}), "cost"},
		{"no parts", &Charge{}, "parts"},
		{"too many parts", &Charge{Parts: make([]Part, MaxParts+1)}, "parts"},
		{"mode", &Charge{Parts: make([]Part, 1), Mode: ModeTest + 1}, "mode"},
		{"an alternative by itself", &Charge{Parts: []Part{{Alternative: true}}, Mode: ModeEach}, "parts"},
		{"an estimate without a reservation", &Charge{Parts: []Part{{Cost: 1, Estimate: true}}}, "parts"},
		{"a reservation of an incurred cost", estimated(1, Part{Cost: 1, Incurred: true}), "parts"},
		{"a reservation without an end", estimated(0, Part{Cost: 1}), "ttl_ms"},
		{"wants", &FleetLease{Policy: "p", Wants: -1}, "wants"},
		{"key of a reserve", &FleetLease{Policy: "p", Key: long, Wants: 1}, "key"},
		{"tokens", NewDebit("p", "", strategy.MaxCost+1), "tokens"},
		{"debit of a policy", NewDebit(long, "", 1), "policy"},
		{"key of an admit", &Admit{Policy: "p", Key: long}, "key"},
		{"lease id", &Release{LeaseID: long[:MaxLeaseIDLen+1]}, "lease_id"},
		{"lease ids", &Heartbeat{LeaseIDs: make([]string, MaxLeaseIDs+1)}, "lease_ids"},
		{"one lease id", &Heartbeat{LeaseIDs: []string{"", long}}, "lease_ids[1]"},
		{"an idempotent heartbeat", &Idempotent{Command: &Heartbeat{}}, "idempotent"},
		{"a debit once", &Idempotent{Command: NewDebit("p", "", -1)}, "tokens"},
		{"alarm detail", Alarm{Kind: "k", Node: "n", Detail: long}, "detail"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			err := tc.cmd.Validate()
			if x, ok := tc.cmd.(*Exchange); ok && err == nil && len(x.Leases) > 0 {
				err = x.Leases[0].Validate()
			}
			if field, ok := errors.AsType[*FieldError](err); !ok || field.Field != tc.field {
				t.Errorf("Validate() = %v, want a FieldError about %s", err, tc.field)
			}
			defer func() {
				if recover() == nil {
					t.Error("Encode let it pass")
				}
			}()
			Encode(tc.cmd)
		})
	}
}

// TestFinishPanicsOnInvalidEntry checks that Batch.Finish panics on entries that no replica could read.
func TestFinishPanicsOnInvalidEntry(t *testing.T) {
	var full Batch
	for range MaxBatchCmds + 1 {
		full.Add(Digest{})
	}
	for name, seal := range map[string]func(){
		"too many commands": func() { full.Finish(1, 1) },
		"before 1970":       func() { new(Batch).Finish(-1, 1) },
		"after 9999":        func() { new(Batch).Finish(clock.MaxInstant+1, 1) },
	} {
		t.Run(name, func(t *testing.T) {
			defer func() {
				if recover() == nil {
					t.Error("Finish accepted it")
				}
			}()
			seal()
		})
	}
}

// drawCharge returns a valid Charge with any combination of fields.
func drawCharge(t *rapid.T, name, key *rapid.Generator[string], cost *rapid.Generator[int64]) *Charge {
	flag := func(label string) bool { return rapid.IntRange(0, 3).Draw(t, label) == 3 }
	c := &Charge{
		Mode: Mode(rapid.IntRange(0, int(ModeTest)).Draw(t, "mode")), MaxDelay: rapid.Int64Range(0, strategy.MaxQueue).Draw(t, "delay"),
		Operation: rapid.SampledFrom([]policy.Operation{policy.Charge, policy.Check, policy.Debit}).Draw(t, "operation"),
	}
	if c.Mode == ModeAll && flag("reserves") {
		c.Reservation = &ReservationTerms{TTL: MaxReservationTTL, Owner: name.Draw(t, "owner"), Nonce: [16]byte{1, 15: 2}}
	}
	isReservation := c.Reservation != nil
	for range rapid.IntRange(1, 4).Draw(t, "runs") {
		p := Part{
			Policy: name.Draw(t, "policy"), Cost: cost.Draw(t, "cost"), Crossing: flag("crossing"), Shadow: flag("shadow"),
			Alternative: !isReservation && c.Mode != ModeEach && flag("alternative"),
			Incurred:    !isReservation && flag("incurred"), Estimate: isReservation && flag("estimate"),
		}
		if flag("limits") {
			p.Limit, p.Requested.Limit = cost.Draw(t, "limit"), cost.Draw(t, "requested limit")
		} else if flag("plan") {
			p.Requested.Plan = "pro"
		}
		for _, p.Key = range rapid.SliceOfN(key, 1, 3).Draw(t, "keys") {
			c.Parts = append(c.Parts, p)
		}
	}
	return c
}

// withPattern returns p with one pattern.
func withPattern(p policy.Policy, pattern string) policy.Policy {
	p.Patterns = policy.Sizes{pattern: {Limit: 2}}
	return p
}
