package fsm

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// TestRestoreRefusesDamage checks that Restore detects a flipped bit or a truncation at any
// position.
func TestRestoreRefusesDamage(t *testing.T) {
	whole := bytesOf(t, populated(t).Freeze())
	for i := range whole {
		b := bytes.Clone(whole)
		b[i] ^= 1 << (i % 8)
		if _, err := Restore(bytes.NewReader(b)); !errors.Is(err, ErrSnapshot) {
			t.Errorf("byte %d is damaged: %v, want ErrSnapshot", i, err)
		}
		if _, err := Restore(bytes.NewReader(whole[:i])); !errors.Is(err, ErrSnapshot) {
			t.Errorf("only %d of %d bytes: %v, want ErrSnapshot", i, len(whole), err)
		}
	}
	if m, err := Restore(iotest.OneByteReader(bytes.NewReader(whole))); err != nil || !bytes.Equal(bytesOf(t, m.Freeze()), whole) {
		t.Errorf("byte by byte: %v", err)
	}
}

// TestRestorePassesErrorsOn checks that an I/O error is not reported as a corrupt snapshot.
func TestRestorePassesErrorsOn(t *testing.T) {
	whole := bytesOf(t, populated(t).Freeze())
	for n := range whole {
		in := io.MultiReader(bytes.NewReader(whole[:n]), iotest.ErrReader(io.ErrClosedPipe))
		if _, err := Restore(in); !errors.Is(err, io.ErrClosedPipe) || errors.Is(err, ErrSnapshot) {
			t.Fatalf("the reader fails after %d of %d bytes: %v, want its error", n, len(whole), err)
		}
	}
}

// TestRestoreChecksContent checks that Restore refuses a snapshot that has a valid checksum, but
// whose contents would break the machine later.
func TestRestoreChecksContent(t *testing.T) {
	policyOf := func(m *Machine, name string) *policyState { return m.editPolicy([]byte(name)) }
	budgetOf := func(m *Machine, name, key string) *budget {
		return cow.Edit(m.ledgers.budgets, m.tableKey(m.lookUpPolicy([]byte(name)).id, []byte(key)))
	}
	cellOf := func(m *Machine) *strategy.State {
		return &cow.Edit(m.rates.states, m.tableKey(policyOf(m, "rate").statesID, []byte("k"))).State
	}
	accountOf := func(m *Machine) *account {
		return cow.Edit(m.fair.accounts, m.tableKey(policyOf(m, "shared").statesID, []byte("k")))
	}
	answer := append([]byte{1}, make([]byte, 15)...) // the key of the first Idempotent
	slotOf := func(m *Machine) *heldSlot {
		return cow.Edit(m.concurrency.slots, m.concurrency.slotKey(fencesOf(m)[0]))
	}
	for _, tc := range []struct {
		name   string
		breaks func(*Machine)
		want   string
	}{
		{"nothing", func(*Machine) {}, ""},
		{"a sum only shows", func(m *Machine) { policyOf(m, "api").Counters.outstanding.add(5) }, ""},
		{"holders start over", func(m *Machine) { m.nextHolder = 0 }, "comes next"},
		{"a holder to come has credits", func(m *Machine) { m.nextHolder = 3 }, "was never assigned"},
		{"policies start over", func(m *Machine) { m.nextPolicy = 2 }, "was never assigned"},
		{"two policies with one id", func(m *Machine) { policyOf(m, "api").id = policyOf(m, "month").id }, "appears twice"},
		{"a policy with impossible windows", func(m *Machine) { policyOf(m, "api").Cadence.Period = 0 }, "period 0"},
		{"windows that may not begin", func(m *Machine) { policyOf(m, "api").notBefore = m.now + 1 }, "may not begin"},
		{"keys miscounted", func(m *Machine) { policyOf(m, "gone").Counters.keys = 0 }, "counts 0 keys and has 1"},
		{"a budget of a policy to come", func(m *Machine) {
			b := &budget{Ledger: escrow.Open(escrow.Window{End: 1}, 1), policy: m.nextPolicy}
			cow.Put(m.ledgers.budgets, m.tableKey(m.nextPolicy, []byte("k")), b)
		}, "which is unknown"},
		{"an empty window", func(m *Machine) {
			budgetOf(m, "api", "k").Ledger = escrow.Open(escrow.Window{Start: 5, End: 5}, 1)
		}, "is empty"},
		{"a window to come", func(m *Machine) {
			budgetOf(m, "api", "k").Ledger = escrow.Open(escrow.Window{Start: m.now + 1, End: m.now + 2}, 1)
		}, "has not begun"},
		{"an edge of the future", func(m *Machine) { cow.Edit(m.sessions.edges, []byte("e1")).lastSeenAt = m.now + 1 }, "was seen at"},
		{"an edge with a session to come", func(m *Machine) {
			cow.Edit(m.sessions.edges, []byte("e1")).holder = m.nextHolder
		}, "was never assigned"},
		{"an index that no fence holds", func(m *Machine) { m.index = 1 << 60 }, "is above"},
		{"one id of two things", func(m *Machine) { policyOf(m, "rate").statesID = policyOf(m, "shared").statesID }, "appears twice"},
		{"a strategy without states", func(m *Machine) { policyOf(m, "rate").statesID = 0 }, "has states 0"},
		{"a missing concurrency limit", func(m *Machine) { policyOf(m, "concurrency").concurrency = nil }, "concurrency limit <nil>"},
		{"a kind of the future", func(m *Machine) { policyOf(m, "rate").Kind = 99 }, "Kind(99)"},
		{"a policy without a strategy", func(m *Machine) {
			policyOf(m, "rate").Rate, policyOf(m, "rate").Strategy = strategy.Params{}, ""
		}, "needs a strategy"},
		{"impossible parameters", func(m *Machine) { policyOf(m, "rate").Rate.Limit = -1 }, "policy \"rate\""},
		{"an impossible concurrency limit", func(m *Machine) { policyOf(m, "concurrency").Concurrency.MinLimit = 0 }, "adaptive.min"},
		{"an estimate out of range", func(m *Machine) {
			policyOf(m, "concurrency").Concurrency.MinLimit, policyOf(m, "concurrency").Concurrency.InitialLimit = 9, 9
		}, "is outside"},
		{"states miscounted", func(m *Machine) { policyOf(m, "rate").Counters.states = 9 }, "counts 9 states and has 2"},
		{"slots miscounted", func(m *Machine) {
			policyOf(m, "concurrency").concurrency.inflight--
		}, "counts 2 slots, tickets and shared limits, and has 3"},
		{"a rate state of a fair share", func(m *Machine) {
			p := policyOf(m, "shared")
			c := &rateState{State: *cellOf(m), policy: p.statesID}
			cow.Put(m.rates.states, m.tableKey(p.statesID, []byte("c")), c)
		}, "rate state \"c\" belongs to policy \"shared\""},
		{"an empty rate state", func(m *Machine) {
			*cellOf(m) = strategy.State{}
		}, "is empty"},
		{"a rate state of a policy to come", func(m *Machine) {
			c := &rateState{State: *cellOf(m), policy: m.nextPolicy}
			cow.Put(m.rates.states, m.tableKey(m.nextPolicy, []byte("c")), c)
		}, "was never assigned"},
		{"an account of a window to come", func(m *Machine) { accountOf(m).Window++ }, "has not begun"},
		{"an account of a strategy", func(m *Machine) {
			p := policyOf(m, "rate")
			cow.Put(m.fair.accounts, m.tableKey(p.statesID, []byte("x")), &account{
				Account: fair.Account{Window: 1, Weight: 1}, policy: p.statesID,
			})
		}, "account \"x\" belongs to policy \"rate\""},
		{"a slot that lasts too long", func(m *Machine) { slotOf(m).expiresAt = m.now + SlotTTL + 1 }, "lasts too long"},
		{"a slot of the future", func(m *Machine) { slotOf(m).start = m.now + 1 }, "has not begun"},
		{"a slot of an entry to come", func(m *Machine) {
			s := *slotOf(m)
			cow.Put(m.concurrency.slots, m.concurrency.slotKey((m.index+1)<<positionBits), &s)
		}, "entry to come"},
		{"a slot of no limit", func(m *Machine) { slotOf(m).limitID = policyOf(m, "rate").id }, "is not that of a concurrency limit"},
		{"a slot out of none", func(m *Machine) { slotOf(m).inflightAtStart = 0 }, "in-flight count of 0"},
		{"a response stored too long", func(m *Machine) {
			cow.Edit(m.idempotency.responses, answer).expiresAt = m.now + UndoableTTL + 1
		}, "is stored too long"},
		{"a response of a future entry", func(m *Machine) {
			a := cow.Edit(m.idempotency.responses, answer)
			a.reply = string(appendReply(nil, FirstExecution{m.index + 1, m.now}, &Result{Decisions: make([]strategy.Decision, 1)}))
		}, "is from entry"},
		{"an empty response", func(m *Machine) { cow.Edit(m.idempotency.responses, answer).reply = "" }, "cannot be read"},
		{"an alarm of the future", func(m *Machine) { m.alarms[0].At = m.now + 1 }, "alarm"},
		{"a policy forgotten in the future", func(m *Machine) { m.policyRemovedAt = m.now + 1 }, "was forgotten"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			m := populated(t)
			tc.breaks(m)
			for _, p := range cow.Sorted(m.policies) {
				p.message = mustMarshal(&p.Policy)
			}
			snapshot := bytesOf(t, m.Freeze())
			_, err := Restore(bytes.NewReader(snapshot))
			switch verifyErr := Verify(bytes.NewReader(snapshot)); {
			case fmt.Sprint(verifyErr) != fmt.Sprint(err):
				t.Errorf("Verify: %v; Restore: %v", verifyErr, err)
			case tc.want == "" && err != nil:
				t.Error(err)
			case tc.want != "" && (!errors.Is(err, ErrSnapshot) || !strings.Contains(err.Error(), tc.want)):
				t.Errorf("Restore: %v, want %q", err, tc.want)
			}
			if tc.name != "nothing" && m.Check() == nil {
				t.Error("Check has nothing to report")
			}
		})
	}
}

// Verify finds a repeated record although it does not keep the earlier ones.
func TestVerifyRefusesARepeatedRecord(t *testing.T) {
	m := fill(t, 2)
	var records [][]byte
	for key, b := range cow.Sorted(m.ledgers.budgets) {
		records = append(records, appendFramedRecord(nil, recordBudget, appendBudgetRecord(nil, key, b)))
	}
	whole := bytesOf(t, m.Freeze())
	b := bytes.Replace(whole[:len(whole)-sha256.Size], records[1], records[0], 1)
	sum := sha256.Sum256(b)
	if err := Verify(bytes.NewReader(append(b, sum[:]...))); err == nil || !strings.Contains(err.Error(), "appears twice") {
		t.Errorf("Verify = %v", err)
	}
}
