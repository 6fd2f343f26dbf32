package fsm

import (
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file estimates the memory of each kind of record on a 64-bit machine, in bytes. An estimate includes the record's slot in
// its table, and its entries in derived state such as expiry queues. It depends only on the replicated contents of the record, so all
// replicas count the same. Changing an estimate changes the results of log entries. TestEstimatesCoverTheHeap compares the
// estimates with the memory of a real process.
//
// The methods size leave out the table key, which tableSpec.sizeOf adds.

// These are the fixed sizes of the records of keys.
const (
	budgetBytes      = 136
	rateStateBytes   = 104
	accountBytes     = 224
	pendingKeyBytes  = 384 + rateStateBytes // The key gets a rate state when its units are charged.
	escrowBytes      = 400
	sharedLimitBytes = 384
	penaltyBytes     = 88
	pauseBytes       = 72
	periodsBytes     = 80
	keyRecordBytes   = 112
	referenceBytes   = 200
	delegationBytes  = 256
	heldKeyBytes     = 320
	sketchPageBytes  = pageBytes + 128
)

// These are the sizes of the parts of those records.
const (
	// leaseStateBytes is for a budget that has holders, or had some in its previous window.
	leaseStateBytes = 96
	// holderBytes is for each holder of a ledger but the first, and termBytes is for each leaseTerm.
	holderBytes, termBytes = 128, 40
	shareHolderBytes       = 224
	awaitedHolderBytes     = 48
	correctionsBytes       = 48
	assumptionBytes        = 96
	withheldBytes          = 16
	// periodEndsBytes and endedPeriodBytes are for the usual encodings of a keyPeriods without periods, and of each period.
	periodEndsBytes, endedPeriodBytes = 16, 40
	// historyBytes and historyEntryBytes are for a sliding window, which always counts as having minHistory entries.
	historyBytes, historyEntryBytes = 64, 32
	minHistory                      = 8
	// slidingStateBytes is for the rate state of a sliding window that has not grown beyond minHistory entries.
	slidingStateBytes = rateStateBytes + historyBytes + minHistory*historyEntryBytes
	// fullRecordBytes is for a KeyRecord that is stored in full, and exceptionBytes is for each of its windows.
	fullRecordBytes, exceptionBytes = 192, 80
	eventsBytes, eventBytes         = 64, 80
	// halfBytes is for each limit of a delegated key, at the root and at the home.
	halfBytes = 288
	// attemptsBytes is for each limit under which a home counts the attempts of a key.
	attemptsBytes = 64
)

// These are the fixed sizes of the records of callers, and of their parts.
const (
	sessionBytes     = 208
	responseBytes    = 224
	slotBytes        = 288
	ticketBytes      = 704
	tombstoneBytes   = 104
	reservationBytes = 352
	// reservedPartBytes is for each part of a reservation's charge, and claimBytes is for each claim.
	reservedPartBytes, claimBytes = 16, 288
	// reservingRuleBytes is for each Envoy rule of an open reservation.
	reservingRuleBytes = 48
	// decisionBytes is the room that a decision needs before its response is stored. It is also for each unit of sequence.weight.
	decisionBytes = 64
)

// These are the sizes of the definition of a policy, and of its parts.
const (
	definitionBytes, ruleBytes, descriptorEntryBytes, namedSizeBytes = 512, 192, 48, 96
	// The remaining sizes are for what a node derives from a definition that is in force. They include the node's copies outside the
	// state machine.
	policyStateBytes, ruleIndexBytes, sizeIndexBytes = 3072, 384, 1280
	// textCopies is how often a node keeps each text of a definition.
	textCopies = 3
)

// sizeOfDefinition returns the memory of a policy and its encoding.
func sizeOfDefinition(p *policy.Policy) int {
	bytes, text := definitionBytes, len(p.Name)+len(p.Description)+len(p.Counter)+len(p.Then)+len(p.PlansFrom)
	for _, sizes := range [...]policy.Sizes{p.Plans, p.Patterns} {
		for name := range sizes { // any order: the results are sums
			bytes, text = bytes+namedSizeBytes, text+len(name)
		}
	}
	for i := range p.Rules {
		r := &p.Rules[i]
		bytes += ruleBytes + (len(r.Descriptor)+len(r.Replaces))*descriptorEntryBytes
		text += len(r.Policy) + len(r.Plan) + len(r.Metadata) + len(r.Name)
		for _, entry := range r.Descriptor {
			text += len(entry.Key) + len(entry.Value)
		}
		for _, name := range r.Replaces {
			text += len(name)
		}
	}
	for i := range p.Windows {
		bytes += sizeOfDefinition(&p.Windows[i])
	}
	if p.Fallback != nil {
		bytes += sizeOfDefinition(p.Fallback)
	}
	return bytes + textCopies*text
}

// sizeInForce returns the memory of a policy that is in force, without that of its derived policies.
func sizeInForce(p *policy.Policy) int {
	return sizeOfDefinition(p) + policyStateBytes + len(p.Rules)*ruleIndexBytes + (len(p.Plans)+len(p.Patterns))*sizeIndexBytes
}

// policyIDLen is the length of the policy-owned ID at the start of a table key.
const policyIDLen = 4

// tableKeyBytes returns the memory for table keys with the given total length. A shard's buffer of keys has spare capacity.
func tableKeyBytes(length int) int { return length * 3 / 2 }

// bytesOfPeriods returns the room that the given number of budgets need for their ended periods. keyBytes is the total length of their
// table keys. Other keys may be used in each window, so each kept period may need a record of its own.
func bytesOfPeriods(budgets, keyBytes int) int {
	return keptPeriods * (budgets*(periodsBytes+periodEndsBytes+endedPeriodBytes) + tableKeyBytes(keyBytes))
}

// bytesOfOwnPeriods returns the room for the ended periods of one key that is used in every window, and so has them in one record.
func bytesOfOwnPeriods(keyLen int) int {
	return periodsBytes + periodEndsBytes + keptPeriods*endedPeriodBytes + tableKeyBytes(keyLen)
}

// bytesSetAside returns the room that is set aside under p for a key with a record. keyLen is the length of its table key.
func (p *policyState) bytesSetAside(keyLen int) int {
	if p.keepsPeriods() && !p.inherited {
		return budgetBytes + tableKeyBytes(keyLen) + bytesOfOwnPeriods(keyLen)
	}
	return p.bytesOfCount(keyLen)
}

// bytesOfCount returns the room that one key needs under p, without further windows. keyLen is the length of its table key.
func (p *policyState) bytesOfCount(keyLen int) int {
	key := tableKeyBytes(keyLen)
	switch {
	case p.inherited:
		return escrowBytes + key
	case p.keepsPeriods():
		return budgetBytes + key + bytesOfPeriods(1, keyLen)
	case p.hasLedgers:
		return budgetBytes + key
	case p.Kind == policy.FairShare:
		return accountBytes + key
	case p.Strategy == policy.SlidingWindow || p.Strategy == policy.SlidingWindowLog:
		return slidingStateBytes + key
	case p.rate != nil:
		return rateStateBytes + key
	}
	return sharedLimitBytes + shareHolderBytes + 2*key
}

// baseSizeOf returns how much of a record of the given kind counts for the purpose forNewKey. Anything beyond that is the growth of a
// known key. keyLen is the length of the record's table key. canGrow is false if the whole record counts, whatever its size.
func baseSizeOf(kind byte, keyLen int) (bytes int, canGrow bool) {
	key := tableKeyBytes(keyLen)
	switch kind {
	case recordPenalty, recordPause, recordPendingKey, recordAssumedRate:
		return 0, true
	case recordBudget:
		return budgetBytes + key, true
	case recordRateState:
		return slidingStateBytes + key, true
	case recordEscrow:
		return escrowBytes + key, true
	case recordSharedLimit:
		return sharedLimitBytes + shareHolderBytes + MaxEdgeIDLen + 2*key, true
	case recordDelegation:
		return delegationBytes + halfBytes + budgetBytes + 2*key + bytesOfPeriods(1, keyLen), true
	case recordHeldKey:
		return heldKeyBytes + halfBytes + key, true
	}
	return 0, false
}

// sizeOfHolders returns the memory of the holders of l that are not stored in the ledger itself.
func sizeOfHolders(l *escrow.Ledger) int { return max(0, l.Holders()-1) * holderBytes }

// sizeOfHistory returns the memory of the entries of a sliding window, or 0 under another strategy.
func sizeOfHistory(s *strategy.State) int {
	if n := s.Entries(); n > 0 {
		return historyBytes + max(n, minHistory)*historyEntryBytes
	}
	return 0
}

// size leaves out the budget's recall, because nobody can be refused for it.
func (b *budget) size(string) int {
	bytes := budgetBytes + sizeOfHolders(&b.Ledger)
	if b.HasLeaseState() {
		bytes += leaseStateBytes
	}
	if b.stored() != (storedCorrections{}) {
		bytes += correctionsBytes
	}
	if a := b.assumed(); a != nil {
		bytes += assumptionBytes + (len(a.writtenOff)+len(a.regions))*awaitedHolderBytes
	}
	return bytes
}

func (c *rateState) size(string) int { return rateStateBytes + sizeOfHistory(&c.State) }

func (c *assumedRate) size(key string) int { return c.rateState.size(key) + withheldBytes }

func (*account) size(string) int { return accountBytes }

func (x *pendingKey) size(key string) int {
	return pendingKeyBytes + 2*len(key) + sizeOfHolders(&x.Ledger) + len(x.terms)*termBytes
}

func (s *regionEscrow) size(string) int {
	return escrowBytes + sizeOfHolders(&s.Ledger) + len(s.terms)*termBytes
}

// size counts each holder's name with its greatest length, so that a report need not visit all holders.
func (c *sharedLimit) size(string) int {
	return sharedLimitBytes + len(c.key) + len(c.Members())*(shareHolderBytes+MaxEdgeIDLen)
}

func (*penalty) size(string) int { return penaltyBytes }

func (x *storedPeriods) size(string) int { return periodsBytes + len(x.encoded) }

func (*sketchPage) size(string) int { return sketchPageBytes }

func (r *storedKeyRecord) size(string) int {
	bytes := keyRecordBytes + len(r.plan) + sizeOfFullRecord(r.full)
	if r.events == nil {
		return bytes
	}
	bytes += eventsBytes
	for _, event := range r.events.latest {
		bytes += eventBytes + len(event.window) + 8*len(event.digests)
	}
	return bytes
}

// sizeOfFullRecord returns the memory that r points to. r may be nil.
func sizeOfFullRecord(r *KeyRecord) int {
	if r == nil {
		return 0
	}
	bytes := fullRecordBytes
	for v := range recordValuesOf(AllKeyFields) {
		bytes += v.size(r)
	}
	return bytes
}

func (x *storedReference) size(string) int {
	return referenceBytes + len(x.key) + len(x.name) + len(x.window) + len(x.caller)
}

// size includes the counts of the key, for which a delegated key always has room.
func (d *delegation) size(key string) int {
	bytes := delegationBytes + len(d.policy) + len(d.lastSite) + len(d.home) + len(d.requested.Plan) + len(d.requested.Pattern)
	for i := range d.halves {
		h := &d.halves[i]
		bytes += halfBytes + len(h.policy) + sizeOfHistory(&h.doubled.rate) + budgetBytes + tableKeyBytes(len(key))
		bytes += bytesOfPeriods(1, len(key))
	}
	return bytes
}

func (h *heldKey) size(string) int {
	bytes := heldKeyBytes + len(h.policy) + len(h.requested.Plan) + len(h.requested.Pattern) + sizeOfFullRecord(h.record)
	bytes += sizeOfFullRecord(h.shared)
	for i := range h.limits {
		l := &h.limits[i]
		bytes += halfBytes + len(l.policy) + sizeOfHistory(&l.doubled.rate) + sizeOfHistory(&l.exact.rate)
		if l.attempts != nil {
			bytes += attemptsBytes + sizeOfHistory(&l.attempts.rate)
		}
	}
	return bytes
}

func (s *session) size(id string) int { return sessionBytes + len(id) + len(s.caller) }

func (a *storedResponse) size(string) int { return responseBytes + len(a.reply) + len(a.caller) }

func (s *sequence) size(string) int { return s.weight*decisionBytes + len(s.caller) }

func (s *heldSlot) size(string) int { return slotBytes + len(s.key) + len(s.caller) }

func (t *ticket) size(string) int { return ticketBytes + len(t.key) + len(t.holder) + len(t.caller) }

func (t *tombstone) size(string) int { return tombstoneBytes + len(t.caller) }

func (r *reservation) size(string) int {
	bytes := reservationBytes + len(r.estimates)*reservedPartBytes + len(r.owner) + len(r.caller)
	for _, rule := range r.rules {
		bytes += reservingRuleBytes + len(rule.policy)
	}
	for i := range r.claims {
		cl := &r.claims[i]
		bytes += sizeOfClaim(cl.policy, cl.requested, len(cl.count.key), cl.count.window == 0)
	}
	return bytes
}

// sizeOfClaim returns the memory of one claim of a reservation. A claim of pending units includes the key's pendingKey, because the
// key's policy cannot refuse that record.
func sizeOfClaim(policyName string, requested policy.Requested, keyLen int, isPending bool) int {
	bytes := claimBytes + len(policyName) + len(requested.Plan) + len(requested.Pattern) + keyLen
	if isPending {
		bytes += pendingKeyBytes + tableKeyBytes(keyLen)
	}
	return bytes
}
