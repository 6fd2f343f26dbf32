package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// A regionEscrow is the table record of one region.Escrow. It is stored under the name of its
// policy, and is kept even if the policy is deleted. Otherwise the parent could repeat a granted
// total, and the region would take it for new credits.
type regionEscrow struct {
	region.Escrow
	// terms has the terms of the region's holders if the credits are pending units, and is
	// otherwise nil.
	terms leaseTerms
	// termsLastUntil is a time before which no term expires, so that most requests need not visit the terms. It is
	// not replicated, and 0 is always correct.
	termsLastUntil clock.Millis
	// neededBy is the latest holder that has said that it cannot do without credits, or 0.
	neededBy escrow.HolderID
	// assumed is the value for LeaseRequest.Assumed: the credits of the window that this region has written off or whose leases have
	// expired, and those that its own regions have reported, which are in assumedBy or, for pending units, in their terms.
	assumed   escrow.Credits
	assumedBy regionAssumptions
	// sums points to the totals of the escrow's policy, which include this escrow. Call
	// removeFromSums before changing the escrow, and addToSums afterwards.
	sums *escrowSums
}

// escrowSums holds the totals over all stored escrows of one policy, for status queries and for the
// bound on the number of keys.
type escrowSums struct {
	policy string
	// keys is the number of escrows.
	keys int64
	// held, outstanding and used are sums over the escrows: the credits that the region has,
	// whether spent or not; those that it has spent or leased; and those that are known to be
	// spent.
	held, outstanding, used sum128
	// assumed is the part of used that was written off.
	assumed sum128
}

var escrowTable = tableSpec[regionEscrow]{
	name: "escrow", record: recordEscrow, shards: budgetShards,
	clone:         func(s *regionEscrow) { s.Ledger, s.terms = s.Clone(), slices.Clone(s.terms) },
	table:         func(s *state) **cow.Table[regionEscrow] { return &s.regions.escrows },
	append:        appendEscrow,
	read:          (*loader).regionEscrow,
	verifiesAlone: true,
	validate: func(m *Machine, key string, s *regionEscrow) error {
		err := s.Check()
		if err == nil && s.IsPending() {
			err = errors.Join(s.terms.check(&s.Ledger, m.now), s.checkTermsLastUntil())
		}
		if err != nil {
			return fmt.Errorf("escrow %q %w", key, err)
		}
		return nil
	},
	size:        (*regionEscrow).size,
	attribution: func(s *regionEscrow) attribution { return attributeToName(s.sums.policy) },
	isExpired:   func(m *Machine, s *regionEscrow) bool { return s.Expired(&m.regions.parent, m.now) },
	onRemove: func(m *Machine, s *regionEscrow) {
		m.regions.parent.Forget(&s.Escrow)
		s.removeFromSums()
		if s.sums.keys == 0 {
			delete(m.regions.sums, s.sums.policy)
		}
	},
	dueAt:       func(m *Machine, s *regionEscrow) clock.Millis { return m.regions.nextWriteOff(s) },
	onDue:       func(m *Machine, s *regionEscrow) { m.regions.writeOff(s) },
	onClockStep: (*regionEscrow).applyClockStep,
	hooks: hooks{
		keyed:   true,
		rebuild: func(m *Machine) { m.regions.resetEmptySums() },
		check:   func(m *Machine) error { return m.regions.checkSums() },
	},
}

// escrowKey appends the table key of an escrow to b: the policy name, a separator, and the key. The
// separator is the byte 1 for pending units and 0 for fixed windows, so that neither kind of escrow
// replaces the other when a policy changes its strategy. Policy names contain no control
// characters.
func escrowKey[K string | []byte](b []byte, name string, isPending bool, key K) []byte {
	return append(appendBool(append(b, name...), isPending), key...)
}

// splitEscrowKey returns the policy name and the key in the table key of an escrow.
func splitEscrowKey(tableKey string) (name, key string) {
	if i := strings.IndexAny(tableKey, "\x00\x01"); i >= 0 {
		return tableKey[:i], tableKey[i+1:]
	}
	return tableKey, ""
}

// editEscrow returns the escrow of a key for writing, or nil if there is none. It leaves the table
// key in e.key, where newEscrow expects it.
func (e *regionEngine) editEscrow(name string, isPending bool, key []byte) *regionEscrow {
	e.key = escrowKey(e.key[:0], name, isPending, key)
	return cow.Edit(e.escrows, e.key)
}

// findEscrow returns the escrow with the given table key for reading, or nil. It may run concurrently with itself.
func (e *regionEngine) findEscrow(tableKey []byte) *regionEscrow { return cow.Get(e.escrows, tableKey) }

// isNeeded reports whether a holder that cannot do without credits has some.
func (s *regionEscrow) isNeeded() bool {
	totals, _ := s.AllotmentOf(s.neededBy)
	return s.neededBy != 0 && totals.Unspent() > 0
}

// returnFree gives up the granted credits that the region has neither spent nor leased, and updates
// the policy's totals.
func (s *regionEscrow) returnFree() {
	s.removeFromSums()
	s.Return()
	s.addToSums()
}

// nextWriteOff returns when the sweep must call writeOff for an escrow, or clock.MaxInstant.
func (e *regionEngine) nextWriteOff(s *regionEscrow) clock.Millis {
	if s.IsPending() {
		return clock.MaxInstant
	}
	return s.NextWriteOff(e.m.sessions.isCurrent)
}

// writeOff calls escrow.Ledger.WriteOff for an escrow. The region's next report tells its parent.
func (e *regionEngine) writeOff(s *regionEscrow) {
	s.removeFromSums()
	s.WriteOff(e.m.now, e.m.sessions.isCurrent, func(h escrow.HolderID, a escrow.Allotment) {
		s.assumed, s.assumedBy = s.assumed+a.Unspent(), s.assumedBy.with(h, 0)
	})
	s.addToSums()
}

// recallCredits answers a recall of the parent as far as the region can at once. It gives up the free
// credits, and recalls those of the region's holders.
// region.Escrow.Offer gives up each credit that a holder then returns.
func (e *regionEngine) recallCredits(p *policyState, key []byte, s *regionEscrow) {
	s.returnFree()
	if s.Holding().Unspent() > 0 {
		e.m.startRecall(p, key, &s.Ledger, escrow.RecallReturns)
	}
}

// newEscrow creates the record for a key. Call it directly after editEscrow has returned nil for that
// key. The escrow has no window, so the caller must apply a grant.
func (e *regionEngine) newEscrow(p *policyState) *regionEscrow {
	s := cow.Put(e.escrows, e.key, &regionEscrow{sums: e.sumsOf(p.Name)})
	s.addToSums()
	return s
}

// inheritedLimit returns the limit of a key of an inherited policy, as far as the region knows it.
// Only the root has key records, so that is the limit in the parent's latest reply, or else the one
// in the policy. s is the key's escrow, or nil.
func (p *policyState) inheritedLimit(key []byte, s *regionEscrow) escrow.Credits {
	// With a limit of 0, the region would never ask its parent, where the key may have a record or a top-up.
	const insteadOfZero = escrow.FloorRequests
	if s != nil && s.Limit > 0 {
		return s.Limit
	}
	if p.rate != nil {
		return escrow.Credits(p.defaultRate(key).Limit())
	}
	if pattern := p.patterns.Match(key); pattern != nil && p.Kind != policy.FairShare {
		return cmp.Or(pattern.CreditsOr(p.Limit), insteadOfZero)
	}
	return cmp.Or(p.Limit, insteadOfZero)
}

// regionInputs collects the state that the methods of region.Escrow need during the current command.
func (e *regionEngine) regionInputs(p *policyState) region.Inputs {
	return region.Inputs{Parent: &e.parent, MaxLeaseTTL: p.maxLeaseTTL(e.m.settings), Term: e.m.term, Now: e.m.now}
}

// applyGrant records a grant from the parent in the escrow of its key, which it creates if
// necessary. It ignores a grant under a policy that the region has not inherited. The clock sample
// from the same reply must have been applied already.
func (e *regionEngine) applyGrant(g *region.Grant) {
	p := e.m.lookUpPolicy([]byte(g.Policy))
	if p == nil || !p.inherited {
		return
	}
	e.m.newKeys++
	s := e.editEscrow(g.Policy, g.IsPending(), []byte(g.Key))
	if s == nil {
		if !e.parent.AcceptsAsFirst(g) {
			return
		}
		s = e.newEscrow(p)
	}
	s.removeFromSums()
	in, start := e.regionInputs(p), s.Window().Start
	s.ApplyGrant(&in, g)
	if s.Window().Start != start {
		s.assumed, s.assumedBy = 0, nil
	}
	if s.Holders() == 0 { // A new term at the parent ends the terms of the region's holders.
		s.terms = nil
	}
	s.expireTerms(e.m.now)
	s.addToSums()
	if s.IsRecalled() {
		e.recallCredits(p, []byte(g.Key), s)
	}
}

// ReturnCredits is the command with which a region gives up the free credits of some of its escrows,
// because their keys are idle or the parent recalls them.
//
// NB: the region reports the credits to its parent as returned only after this command is in its
// log. Otherwise its next leader could lease credits that the parent has granted to another holder.
type ReturnCredits struct{ Returns []CreditReturn }

// A CreditReturn names one escrow in a ReturnCredits.
type CreditReturn struct {
	Policy, Key string
	// Recall is the parent's recall, which the region passes on to its holders, or escrow.NoRecall. A
	// recall of reports gives up nothing. A recall of returns ends the lease, as a grant with a TTL of 0
	// does.
	Recall escrow.RecallKind
}

func (ReturnCredits) kind() Kind { return KindReturnCredits }

// Validate returns an error if a field is out of range.
func (c ReturnCredits) Validate() error { return validateByDecoding(c, (*reader).returnToBalance) }

func (c ReturnCredits) append(b []byte) []byte {
	return appendStructs(b, c.Returns, func(b []byte, k *CreditReturn) []byte {
		return append(appendString(appendString(b, k.Policy), k.Key), byte(k.Recall))
	})
}

func (r *reader) returnToBalance() ReturnCredits {
	return ReturnCredits{readStructs(r, MaxLeaseRequests, func(r *reader) CreditReturn {
		return CreditReturn{r.policyName(), r.string(MaxKeyLen), escrow.RecallKind(r.count(uint64(escrow.RecallReturns)))}
	})}
}

func (e *regionEngine) returnToBalance(c ReturnCredits) Result {
	for _, k := range c.Returns {
		p, key := e.m.lookUpPolicy([]byte(k.Policy)), []byte(k.Key)
		if p == nil {
			continue
		}
		switch s := e.editEscrow(k.Policy, p.rate != nil, key); {
		case s == nil:
		case k.Recall == escrow.RecallReturns:
			s.LeaseLength = 0
			e.recallCredits(p, key, s)
		case k.Recall == escrow.RecallReports:
			e.m.startRecall(p, key, &s.Ledger, escrow.RecallReports)
		default:
			s.returnFree()
		}
	}
	return Result{}
}

// addToSums adds the escrow to the totals of its policy. removeFromSums reverses that.
func (s *regionEscrow) addToSums() {
	s.sums.keys++
	s.sums.held.add(s.Held())
	s.sums.outstanding.add(s.Outstanding())
	s.sums.used.add(s.Used())
	s.sums.assumed.add(s.assumed)
}

func (s *regionEscrow) removeFromSums() {
	s.sums.keys--
	s.sums.held.sub(s.Held())
	s.sums.outstanding.sub(s.Outstanding())
	s.sums.used.sub(s.Used())
	s.sums.assumed.sub(s.assumed)
}

// checkSums returns an error unless the totals of each policy match its escrows.
func (e *regionEngine) checkSums() error {
	want := make(map[*escrowSums]*escrowSums)
	for _, s := range cow.All(e.escrows) {
		if want[s.sums] == nil {
			want[s.sums] = &escrowSums{policy: s.sums.policy}
		}
		(&regionEscrow{Escrow: s.Escrow, assumed: s.assumed, sums: want[s.sums]}).addToSums()
	}
	for have, sums := range want { // any order: it affects only which error is reported
		if *have != *sums || e.sums[have.policy] != have {
			return fmt.Errorf("the totals of the escrows are %+v, and the records add up to %+v", *have, *sums)
		}
	}
	return nil
}

func (e *regionEngine) sumsOf(name string) *escrowSums {
	if e.sums[name] == nil {
		e.sums[name] = &escrowSums{policy: name}
	}
	return e.sums[name]
}

// resetEmptySums clears the totals of all policies if the escrows table is empty, as it is after a
// recovery or a lost session.
func (e *regionEngine) resetEmptySums() {
	if e.escrows.Len() == 0 {
		clear(e.sums)
	}
}

func appendUpstream(b []byte, s *region.Upstream) []byte {
	b = appendNumbers(b, s.Limit, s.ParentLeft, s.Obtainable, s.TenantFairShare, s.Headroom, s.AllHolders.Demand)
	return appendNumbers(appendNumbers(b, s.AllHolders.Holders), s.RefillTime, s.ResetAfter, s.ReportWithin)
}

func (r *reader) upstream() region.Upstream {
	return region.Upstream{
		Limit: r.credits(), ParentLeft: r.credits(), Obtainable: r.credits(), TenantFairShare: r.credits(), Headroom: r.credits(),
		AllHolders: escrow.Outlook{Demand: escrow.Credits(r.int()), Holders: int64(r.count(math.MaxInt32))},
		Refill:     region.Refill{RefillTime: r.millis(), ResetAfter: r.millis(), ReportWithin: r.millis()},
	}
}

func appendGrant(b []byte, g *region.Grant) []byte {
	b = appendAmount(b, g.Policy, g.Key, int64(g.Granted))
	return appendUpstream(appendNumbers(b, g.Window.Start, g.Window.End, g.TTL), &g.Upstream)
}

func (r *reader) grant() region.Grant {
	g := region.Grant{
		Policy: r.policyName(), Key: r.string(MaxKeyLen), Granted: r.credits(),
		Window: escrow.Window{Start: r.millis(), End: r.millis()}, TTL: r.millis(), Upstream: r.upstream(),
	}
	if g.Window.Start >= g.Window.End {
		r.fail("a window is empty")
	}
	return g
}

// tagEscrowAssumed is the optional field of an escrow's record that has its assumed credits.
const tagEscrowAssumed fieldTag = 1

func appendEscrow(b []byte, key string, s *regionEscrow) []byte {
	b = appendString(b, key)
	b = appendBudget(b, &budget{Ledger: s.Ledger, maxLeaseTTL: uint32(s.LeaseLength)})
	b = appendNumbers(appendNumbers(b, s.Granted, s.Returned), s.PolicyVersion)
	b = appendNumbers(b, s.LastReplyAt, s.Retention.GrantEnd, s.Retention.StepMargin)
	b = appendNumbers(appendUpstream(b, &s.Upstream), uint64(s.neededBy))
	if s.IsPending() {
		b = appendLeaseTerms(appendNumbers(b, s.RaftTerm, uint64(s.SentAt)), s.terms)
	}
	if s.assumed > 0 {
		b = appendRegionAssumptions(appendNumberField(b, tagEscrowAssumed, s.assumed), s.assumedBy)
	}
	return b
}

func (l *loader) regionEscrow(r *reader) ([]byte, *regionEscrow) {
	key := r.bytes(policy.MaxNameLen + 1 + MaxKeyLen)
	name, _ := splitEscrowKey(string(key))
	b := r.budget(0)
	if r.err != nil {
		return nil, nil
	}
	s := &regionEscrow{sums: l.m.regions.sumsOf(name), Escrow: region.Escrow{
		Ledger: b.Ledger, LeaseLength: clock.Millis(b.maxLeaseTTL),
		Granted: r.credits(), Returned: r.credits(),
		PolicyVersion: r.uvarint(), LastReplyAt: r.millis(),
		Retention: region.Retention{GrantEnd: r.millis(), StepMargin: r.millis()},
		Upstream:  r.upstream(),
	}}
	s.neededBy = escrow.HolderID(r.uvarint())
	if s.IsPending() {
		s.RaftTerm, s.SentAt, s.terms = r.uvarint(), r.millis(), r.leaseTerms(&s.Ledger)
	}
	s.assumed = escrow.Credits(r.numberField(tagEscrowAssumed, uint64(escrow.MaxCredits)))
	if s.assumed > 0 {
		s.assumedBy = r.regionAssumptions()
	}
	s.addToSums()
	return key, s
}
