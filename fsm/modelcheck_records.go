package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/policy"
)

// A PolicyImage represents the state of one policy in an Image. The policy's Name identifies it.
type PolicyImage struct {
	policy.Policy
	Exists bool
	ID     uint32
	// NotBefore is the earliest start time for a new window of the policy, on the cluster clock.
	NotBefore clock.Millis
	// HeldAt is when the policy's most recent recovery hold began, on the cluster clock.
	HeldAt clock.Millis
	// Handover continues the policy's windows across changes of its time zone.
	Handover escrow.Handover
	// Deleted is true if the policy was deleted, but the sweep has not removed its record yet, for
	// example because one of its windows has not ended.
	Deleted bool
	// RecordsKeptUntil is when a deleted policy loses its key records, on the cluster clock.
	RecordsKeptUntil clock.Millis
	// StatesID is the id under which the policy's rate states or accounts are stored, or 0 if it
	// has none.
	StatesID    uint32
	Concurrency ConcurrencyImage

	// RecordsID is the id under which the policy's key records are stored, or 0 if it has none yet.
	RecordsID uint32
	// CountOwner is the name of the policy that owns ID, or "" if that is this policy.
	CountOwner string
}

// A ConcurrencyImage represents the concurrency limit of a policy in an Image. It has no count of
// slots, because Load recomputes that from the slots.
type ConcurrencyImage struct {
	// ID is the id of the concurrency limit, or 0 if the policy has none.
	ID uint32
	// Retired is true if the policy no longer limits concurrency, but some of its slots have not
	// expired yet.
	Retired bool
	// Limiter is the encoding from concurrency.Limiter.Append. It is empty if the concurrency limit
	// is retired.
	Limiter []byte
}

func (img *PolicyImage) key(*Machine) []byte { return []byte(img.Name) }

func (img *PolicyImage) exists() bool { return img.Exists }

func (img *PolicyImage) load(m *Machine, p *policyState) error {
	*p = policyState{
		Policy:           img.Policy,
		id:               img.ID,
		notBefore:        img.NotBefore,
		heldAt:           img.HeldAt,
		handover:         img.Handover,
		deleted:          img.Deleted,
		recordsKeptUntil: img.RecordsKeptUntil,
		statesID:         img.StatesID,
		recordsID:        img.RecordsID,
		countOwner:       img.CountOwner,
		leasableFrom:     imageVersion,
	}
	if err := m.preparePolicy(p); err != nil {
		return err
	}
	if img.Concurrency.Retired {
		p.concurrency = &concurrencyLimit{id: img.Concurrency.ID, retired: true}
	} else if img.Concurrency.ID != 0 {
		limiter, _, err := concurrency.Decode(p.Concurrency, img.Concurrency.Limiter)
		if err != nil {
			return err
		}
		p.concurrency = &concurrencyLimit{id: img.Concurrency.ID, limiter: limiter}
	}
	for _, id := range p.ids() {
		m.names[id] = p.Name
	}
	return nil
}

func (img *PolicyImage) save(_ *Machine, p *policyState) error {
	limiter := img.Concurrency.Limiter[:0]
	if p == nil {
		*img = PolicyImage{Policy: policy.Policy{Name: img.Name}}
		return nil
	}
	*img = PolicyImage{
		Policy:           p.Policy,
		Exists:           true,
		ID:               p.id,
		NotBefore:        p.notBefore,
		HeldAt:           p.heldAt,
		Handover:         p.handover,
		Deleted:          p.deleted,
		RecordsKeptUntil: p.recordsKeptUntil,
		StatesID:         p.statesID,
		RecordsID:        p.recordsID,
		CountOwner:       p.countOwner,
	}
	switch {
	case p.concurrency == nil:
	case p.concurrency.retired:
		img.Concurrency = ConcurrencyImage{ID: p.concurrency.id, Retired: true, Limiter: limiter}
	default:
		img.Concurrency = ConcurrencyImage{ID: p.concurrency.id, Limiter: p.concurrency.limiter.Append(limiter)}
	}
	return nil
}

// An EdgeImage represents the session of one edge in an Image. ID is the edge id. The fields after
// Exists are copies of those of session.
type EdgeImage struct {
	ID          string
	Exists      bool
	Incarnation uint64
	Replaced    [4]uint64
	Holder      escrow.HolderID
	// Previous is the holder id of the edge's previous session, or 0 if there was none.
	Previous   escrow.HolderID
	Seq        uint64
	LastSeenAt clock.Millis
}

func (img *EdgeImage) key(*Machine) []byte { return []byte(img.ID) }

func (img *EdgeImage) exists() bool { return img.Exists }

func (img *EdgeImage) load(_ *Machine, s *session) error {
	*s = session{img.Incarnation, img.Replaced, img.Holder, img.Previous, img.Seq, img.LastSeenAt, false, ""}
	return nil
}

func (img *EdgeImage) save(_ *Machine, s *session) error {
	*img = EdgeImage{ID: img.ID}
	if s != nil {
		*img = EdgeImage{img.ID, true, s.incarnation, s.replaced, s.holder, s.previous, s.seq, s.lastSeenAt}
	}
	return nil
}

// A BudgetImage represents the ledger of one key in an Image. PolicyID and Key identify it.
type BudgetImage struct {
	BudgetState
	Exists   bool
	PolicyID uint32
	// Adopted is true if the window began while another policy owned the count, so that it is not leased.
	Adopted bool
}

// imageVersion is the policy version of a machine that has loaded an Image. Only adopted budgets are older.
const imageVersion = 1

func (img *BudgetImage) key(m *Machine) []byte { return m.tableKey(img.PolicyID, []byte(img.Key)) }

func (img *BudgetImage) exists() bool { return img.Exists }

func (img *BudgetImage) load(m *Machine, b *budget) error {
	*b = budget{Ledger: escrow.Open(img.Window, img.Peak), policy: img.PolicyID, maxLeaseTTL: uint32(img.MaxLeaseTTL)}
	if !img.Adopted {
		b.version = imageVersion
	}
	b.setCorrections(corrections{img.Debt, img.Adjustments})
	if err := b.LoadRecall(img.Recall, img.LeaseCost); err != nil {
		return err
	}
	for _, h := range img.Holders {
		if err := b.Ledger.Load(h.Holder, h.Allotment); err != nil {
			return err
		}
		if err := b.LoadStatus(h.Holder, h.Status); err != nil {
			return err
		}
		b.SetExpected(h.Holder, h.Expect)
		b.LoadLeaseEnd(h.Holder, h.LeaseEnd)
	}
	// NB: the capacity is set after the holders are loaded, because their expected demand may
	// exceed a capacity that was lowered.
	b.SetCapacity(img.Capacity)
	if err := b.LoadHistory(img.History); err != nil {
		return err
	}
	if err := b.LoadWithoutHolder(img.Taken, img.Untracked); err != nil {
		return err
	}
	p := m.editPolicy([]byte(m.names[img.PolicyID]))
	if p == nil {
		return fmt.Errorf("policy %d: %w", img.PolicyID, ErrUnknownPolicy)
	}
	p.Counters.add(&b.Ledger)
	return nil
}

func (img *BudgetImage) save(m *Machine, b *budget) error {
	*img = BudgetImage{BudgetState: BudgetState{Key: img.Key, Holders: img.Holders[:0]}, PolicyID: img.PolicyID}
	if b == nil || m.isOrphaned(b.policy) {
		return nil
	}
	img.Exists, img.Adopted = true, b.version < m.owner(b.policy).leasableFrom
	img.fill(m.names[b.policy], m.owner(b.policy).withMarks(b))
	return b.Check()
}

// A KeyImage represents the record of one key in an Image. PolicyID, which is the PolicyImage.RecordsID of its
// policy, and Key identify it.
type KeyImage struct {
	PolicyID uint32
	Key      string
	Exists   bool
	KeyRecord
}

func (img *KeyImage) key(m *Machine) []byte { return m.tableKey(img.PolicyID, []byte(img.Key)) }

func (img *KeyImage) exists() bool { return img.Exists }

func (img *KeyImage) load(m *Machine, r *storedKeyRecord) error {
	*r = packKeyRecord(img.KeyRecord)
	r.policy = img.PolicyID
	if m.names[img.PolicyID] == "" {
		return fmt.Errorf("policy %d: %w", img.PolicyID, ErrUnknownPolicy)
	}
	return nil
}

func (img *KeyImage) save(m *Machine, r *storedKeyRecord) error {
	img.Exists, img.KeyRecord = r != nil && m.keys.policyOf(r) != nil, KeyRecord{}
	if img.Exists {
		img.KeyRecord = r.unpack()
	}
	return nil
}

// A RateStateImage represents the rate limiter state of one key in an Image. StatesID is the
// PolicyImage.StatesID of its policy.
type RateStateImage struct {
	StatesID uint32
	Key      string
	Exists   bool
	// State begins with the encoding from strategy.State.Append.
	State []byte
}

func (img *RateStateImage) key(m *Machine) []byte { return m.tableKey(img.StatesID, []byte(img.Key)) }

func (img *RateStateImage) exists() bool { return img.Exists }

func (img *RateStateImage) load(m *Machine, c *rateState) error {
	r := readState(img.State)
	*c = r.rateState(img.StatesID)
	return r.err
}

func (img *RateStateImage) save(_ *Machine, c *rateState) error {
	img.Exists, img.State = c != nil, img.State[:0]
	if c != nil {
		img.State = c.append(img.State)
	}
	return nil
}

// An AccountImage represents the account of one tenant in an Image. Key is the tenant, and StatesID
// is the PolicyImage.StatesID of its policy.
type AccountImage struct {
	StatesID uint32
	Key      string
	Exists   bool
	fair.Account
}

func (img *AccountImage) key(m *Machine) []byte { return m.tableKey(img.StatesID, []byte(img.Key)) }

func (img *AccountImage) exists() bool { return img.Exists }

func (img *AccountImage) load(_ *Machine, a *account) error {
	*a = account{Account: img.Account, policy: img.StatesID}
	return nil
}

func (img *AccountImage) save(_ *Machine, a *account) error {
	img.Exists, img.Account = a != nil, (fair.Account{})
	if a != nil {
		img.Account = a.Normalized()
	}
	return nil
}

// A SlotImage represents one slot in an Image. Its fencing token, Fence, identifies it.
type SlotImage struct {
	Fence  uint64
	Exists bool
	Nonce  [16]byte
	// LimitID is the ConcurrencyImage.ID of the slot's policy.
	LimitID uint32
	// AtAcquire is the number of requests in flight under the concurrency limit when the slot was
	// acquired, including the slot's own. Start is when the slot was acquired and End is when it
	// expires, both on the cluster clock.
	AtAcquire  int64
	Start, End clock.Millis
	// PerKey is true if the slot counts against the limit of Key only.
	PerKey bool
	Key    string
	// Revoked is true if the slot can no longer be renewed.
	Revoked bool
}

// LeaseID returns the lease id of the slot.
func (s *SlotImage) LeaseID() string { return leaseID(s.Fence, s.Nonce) }

func (s *SlotImage) key(m *Machine) []byte { return m.concurrency.slotKey(s.Fence) }

func (s *SlotImage) exists() bool { return s.Exists }

func (s *SlotImage) load(m *Machine, v *heldSlot) error {
	*v = heldSlot{s.Nonce, s.LimitID, s.AtAcquire, s.Start, s.End, "", s.PerKey, s.Key, s.Revoked}
	if p := m.owner(s.LimitID); !p.hasConcurrencyLimit(s.LimitID) {
		return fmt.Errorf("id %d is not that of a concurrency limit", s.LimitID)
	}
	m.concurrency.limitOf(v).inflight++
	return nil
}

func (s *SlotImage) save(_ *Machine, v *heldSlot) error {
	*s = SlotImage{Fence: s.Fence}
	if v != nil {
		*s = SlotImage{s.Fence, true, v.nonce, v.limitID, v.inflightAtStart, v.start, v.expiresAt, v.perKey, v.key, v.revoked}
	}
	return nil
}

// A ReplyImage represents, in an Image, the stored reply to the idempotent command with the given
// ID.
type ReplyImage struct {
	ID     IdempotencyKey
	Exists bool
	// CommandHash is the hash of the original command, which detects the reuse of an ID for another
	// command.
	CommandHash [16]byte
	// End is when the stored reply expires, on the cluster clock.
	End clock.Millis
	// Reply is the reply in its snapshot encoding.
	Reply string
}

func (img *ReplyImage) key(*Machine) []byte { return img.ID[:] }

func (img *ReplyImage) exists() bool { return img.Exists }

func (img *ReplyImage) load(_ *Machine, a *storedResponse) error {
	*a = storedResponse{fingerprint: img.CommandHash, expiresAt: img.End, reply: img.Reply}
	return nil
}

func (img *ReplyImage) save(_ *Machine, a *storedResponse) error {
	*img = ReplyImage{ID: img.ID}
	if a != nil {
		*img = ReplyImage{img.ID, true, a.fingerprint, a.expiresAt, a.reply}
	}
	return nil
}
