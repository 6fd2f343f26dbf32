package fsm

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"os"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/policy"
)

// TestEncodings compares the encodings of commands, an entry and a snapshot with a golden file, so
// that no encoding changes by accident. It pins what the encoders write in the oldest format, while
// TestEncodingsOfEachFormat pins what the decoders accept. -record rewrites the file until that format
// is released.
func TestEncodings(t *testing.T) {
	var out bytes.Buffer
	show := func(name string, b []byte) { fmt.Fprintf(&out, "%s\n%s", name, hex.Dump(b)) }
	pol := policy.Policy{
		Name: "p", Strategy: policy.FixedWindow, Limit: 7, Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: 1000}, MaxKeys: 2,
	}
	bootstrap := Bootstrap{ClusterID: "c", Settings: DefaultSettings(), At: 1000, Policies: []policy.Policy{pol}}
	exchange := &Exchange{EdgeID: "e", Incarnation: 1 << 60, Seq: 9, Leases: []LeaseRequest{{Policy: "p", Key: "k", Need: 1, Want: 4}}}
	delegated := DelegatedKey{DelegationID{"p", "k", 9}, keyState{generation: 1, chargedAt: 1500, cost: 2, limits: []homeLimit{{
		half:  half{policy: "p", ceiling: 7, doubled: usage{units: 5}, window: escrow.Window{Start: 1000, End: 2000}, secondEnd: 3000},
		exact: usage{units: 3},
	}}, record: &KeyRecord{Plan: "pro"}}}
	batch := Batch{Format: OldestFormat, Term: 3}
	for _, c := range []Command{
		bootstrap, Step{To: 2000}, exchange, Policies{Put: []policy.Policy{pol}, Delete: []string{"q"}, ExpectVersion: 1}, Digest{},
		Alarm{Kind: "digest", Node: "n1", Detail: "d", Clear: true},
		NewCheck("p", 5, "k", ""), &FleetLease{Policy: "p", Key: "k", Wants: 1 << 50},
		NewDebit("p", "", 3),
		&Admit{Policy: "p", Key: "k", Nonce: [16]byte{15: 1}}, &Release{LeaseID: "5-00", Dropped: true},
		&Heartbeat{LeaseIDs: []string{"a", "b"}},
		&Idempotent{Key: IdempotencyKey{1}, Command: NewDebit("p", "k", 2)}, RaiseClusterVersion{},
		Recover{Generation: 1 << 40, To: 3000, Reopen: true},
		Acquire{Policy: "p", Key: "k", Ticket: TicketID{15: 2}, N: 3, Token: 1 << 40, TTL: 10_000, Wait: true, Holder: "e"},
		ReleaseTicket{TicketID{2}}, Revoke{Policy: "p", Token: 1 << 40},
		&Sequenced{
			Batch:    BatchHeader{Sequence: SequenceID{3}, Epoch: 1 << 20, Number: 300, Nonce: 1 << 60, Unacknowledged: []uint64{7, 299}},
			Position: 200, Command: NewDebit("p", "k", 2),
		},
		EndSequence{SequenceID{3}},
		&Undo{&Idempotent{Key: IdempotencyKey{4}, Command: &Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: 2}}, Undoable: true}}},
		&RenewTickets{[]TicketRenewal{{TicketID{2}, 2000}, {TicketID{15: 3}, MaxTicketTTL}}},
		&PauseKey{Policy: "p", Key: "k", Duration: MaxPause, Requested: policy.Requested{Plan: "pro"}},
		&Exchange{
			EdgeID: "e", Incarnation: 1, Seq: 2, ConcurrencyReports: []ConcurrencyReport{
				{
					Policy: "p", Key: "k", Samples: concurrency.Samples{
						Latencies: concurrency.Latencies{Count: 2, Sum: 6, Squares: 20}, Work: 8, Dropped: 1, Age: 9,
					}, Report: share.Report{
						Applied: 1, InUse: 2, Want: 3, Waiting: 4, Estimate: 5, Spare: 7, UsesSlots: true,
					},
				},
			},
		},
		Policies{Put: []policy.Policy{policy.NewDomain("d", []policy.Rule{
			{Descriptor: policy.ParseDescriptor("a,b=c*"), Policy: "p", Shared: true, Name: "n", Replaces: []string{"m"}},
			{Descriptor: policy.ParseDescriptor("a"), Deny: 1000, Shadow: true}, {Descriptor: policy.ParseDescriptor("b"), Unlimited: true},
		})}},
		Policies{Put: []policy.Policy{lockPolicy("p", 3, true)}},
		anyOf([]Part{{Policy: "p", Key: "k", Cost: 1}, {Policy: "q", Key: "", Cost: 300}}),
		&Audited{
			Command: Policies{Delete: []string{"p"}}, Note: AuditNote{
				Who: "ann", Role: "operator", From: "10.0.0.1:5", Node: "n1", Wall: 7, What: "policies",
			},
		},
	} {
		show(fmt.Sprintf("%T", c), Encode(c))
	}
	batch.Add(bootstrap)
	batch.Add(exchange)
	entry := batch.Finish(1234, 42)
	show("entry", entry)
	m := New()
	if _, err := m.Apply(5, entry, false); err != nil {
		t.Fatal(err)
	}
	var snapshot bytes.Buffer
	if _, err := m.Freeze().WriteTo(&snapshot); err != nil {
		t.Fatal(err)
	}
	show("snapshot", snapshot.Bytes())

	pol.Leasing.ByNodes, pol.FleetLeases = true, true
	local := &LocalReport{[]LocalPolicy{{"f", "l"}}, 1}
	root := region.RootClock{ID: "r", RootStamp: 900, Latest: 901, SteppedAt: 800, PolicyVersion: 2, Rates: clock.DefaultRates()}
	grant := region.Grant{
		Policy: "p", Key: "k", Window: escrow.Window{Start: 1, End: 1000}, Granted: 4, TTL: 98,
		Upstream: region.Upstream{
			ParentLeft: 1, TenantFairShare: 2, Headroom: 3, AllHolders: escrow.Outlook{Demand: 4, Holders: 5},
		},
	}
	batch.Reset()
	for _, c := range []Command{
		ParentLost{LostSession, 1, 2}, &ParentReply{
			Term: 3, To: escrow.Holder{Owner: "r", Generation: 2, Incarnation: 1, Session: 4, Seq: 5},
		},
		Mirror{Policies{Put: []policy.Policy{pol}}, 2, []HeldPolicy{{Policy: "p", Hold: Hold{9000, true}}}},
		Reopen{Policies: []string{"p"}},
		ReleaseAssumed{Policy: "p"},
		&ParentReply{
			Term: 3, SentAt: 1200, To: escrow.Holder{Owner: "r", Generation: 2, Incarnation: 1, Session: 4, Seq: 6},
			ParentStatus: ParentStatus{Root: root, PolicyVersion: 2},
			Grants:       []region.Grant{grant},
			Shares:       []ShareGrant{{"q", "k", share.Share{Generation: 1, Share: 2, Limit: 3, Holders: 4, Others: 5, TTL: 6}}},
		},
		&Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: 1, Requested: policy.Requested{Plan: "a"}}}, Mode: ModeEach},
		&Charge{Parts: []Part{
			{Policy: "p", Key: "k", Limit: 2, Requested: policy.Requested{Limit: 3}, Incurred: true, Crossing: true, Shadow: true},
		}, MaxDelay: 4},
		&Charge{
			Parts:       []Part{{Policy: "p", Key: "k", Cost: 1, Estimate: true, ReservingRule: 7}},
			Reservation: &ReservationTerms{TTL: 5, PermitTTL: 1000, Owner: "o", Nonce: [16]byte{6}},
		},
		&RenewPermits{ID: "id", Owner: "o", TTL: 1000},
		ReturnCredits{[]CreditReturn{{"p", "k", escrow.RecallReports}}},
		ChangeRegion{Action: AddRegion, Name: "e", Authority: "pem", Generation: 2, TrustsReports: true},
		&RegionExchange{*exchange, "d", 1, 2, true, 80, local, HomeRequest{
			Returns: []DelegatedKey{delegated}, Asks: []Ask{delegated.renewal()}, HoldsEarlierKeys: true,
		}, escrow.Window{Start: 3, End: 4}},
		&ParentReply{ParentStatus: ParentStatus{Homes: HomeReply{
			Ended: []DelegationID{delegated.DelegationID}, Delegations: []DelegatedKey{delegated}, Crowded: []string{"p"},
		}}},
		ReturnKeys{[]DelegationRecall{{delegated.DelegationID, true}}},
	} {
		show(fmt.Sprintf("%T", c), Encode(c))
		batch.Add(c)
	}
	snapshot.Reset()
	if _, err := m.Apply(6, batch.Finish(1234, 42), false); err != nil || m.Escrow("p", "k").Leased != 2 {
		t.Fatal(err, m.Escrow("p", "k"))
	}
	_, _ = m.Freeze().WriteTo(&snapshot) // writing to a buffer cannot fail
	show("snapshot of a region", snapshot.Bytes())

	const path = "testdata/format8.golden"
	if mayRecord(t, OldestFormat) {
		if err := os.WriteFile(path, out.Bytes(), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if out.String() != string(want) {
		t.Errorf("%s: an encoding changed: %s\n%s", path, firstDifference(out.String(), string(want)), formatAdvice)
	}
}
