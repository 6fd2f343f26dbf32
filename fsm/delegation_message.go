package fsm

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// The messages about delegations travel in a region's exchanges. The root ignores them in an exchange that a later one has
// overtaken, and the region applies no reply after a later one. Both sides therefore see the messages in the same order,
// although some may be missing, and a home never gets a late copy of a delegation.

// These constants bound the messages about delegations in one exchange, so that they fit into a log entry beside its leases.
const (
	// MaxHomeItems bounds each list in a HomeRequest or a HomeReply.
	MaxHomeItems = 1024
	// maxHomeBytes bounds the encoding of a HomeRequest or a HomeReply, apart from a few bytes for the lengths of its lists.
	maxHomeBytes = 80 << 10
	// maxHistory bounds the entries that the sliding windows of a delegated key have together, so that its state fits into
	// maxHomeBytes.
	maxHistory = 1536
)

// A DelegationID identifies one delegation of one key.
type DelegationID struct {
	Policy, Key string
	// Index is the index of the root's log entry that has made the delegation.
	Index uint64
}

// A HomeRequest is the part of a RegionExchange that concerns delegations.
type HomeRequest struct {
	// Returns gives keys back to the root. Reports tells the root the usage of keys that the region keeps.
	Returns, Reports []DelegatedKey
	// Asks lists the keys that the region wants. The root considers them after the returns.
	Asks []Ask
	// HoldsEarlierKeys is true if the region has keys from an earlier session at the root, apart from those in Returns.
	HoldsEarlierKeys bool
}

// An Ask names the keys of one request that a region has forwarded, at most MaxParts. The root delegates all of them or
// none, because the region needs all of them to decide such a request.
type Ask []AskedKey

// An AskedKey is one key of an Ask, with the cost and the plan of its latest request.
type AskedKey struct {
	Policy, Key string
	Cost        int64 // in [0, strategy.MaxCost]
	Requested   policy.Requested
	// Replaces is not 0 if the region has spent its half of the delegation with this index. The root then only recalls that.
	Replaces uint64
	// DeferredFor is not 0 if the region repeats a DeferredAsk. It is the sum of the ask's delays so far, in ms.
	DeferredFor clock.Millis
	// CannotWaitForRoot is that field of the request's Charge. Such requests fail while their key has no home, so the
	// root delegates the key even if it is shared or used up.
	CannotWaitForRoot bool
	// ReplacesEscrow is true if the region wants no more credits of the key, whatever it has requested a moment ago.
	ReplacesEscrow bool
	// IsInquiry is true for all keys of an ask, or for none. The root then delegates nothing, but lists the ask in HomeReply.Offers
	// if only the region's own unspent credits keep it from delegating the keys.
	IsInquiry bool
}

// A DeferredAsk names keys that the root cannot delegate yet. The region repeats the ask Delay ms after the reply, so that the keys
// have a home before an outage even if they get no further request.
type DeferredAsk struct {
	Ask   Ask
	Delay clock.Millis // at most an hour
}

// A HomeReply is the root's response to a HomeRequest.
type HomeReply struct {
	// Ended lists the returned or reported delegations that the root no longer has. Reported lists the other reports.
	Ended, Reported []DelegationID
	Delegations     []DelegatedKey
	// Recalls lists delegations that the root wants back. Each reply repeats them until they are returned.
	Recalls []DelegationRecall
	// Crowded names the policies for which the root has recently had no room for another delegation.
	Crowded  []string
	Deferred []DeferredAsk
	// Offers lists the asks whose keys the region can get if it returns their credits; see AskedKey.IsInquiry.
	Offers []Ask
}

// A DelegationRecall asks a home to return a key.
type DelegationRecall struct {
	DelegationID
	// Renews is true if the root expects to delegate the key to the same region again at once.
	Renews bool
}

// A DelegatedKey is the state of a key on its way to its home or back.
type DelegatedKey struct {
	DelegationID
	// keyState has no limits in the return of a delegation that the region has never installed.
	keyState
}

// A keyState is all that a home needs to decide the requests of a key. Its instants are on the root's clock.
type keyState struct {
	// limits has one element for the policy, followed by one for each of its further windows.
	limits []homeLimit
	// generation is the generation of the root that has delegated the key.
	generation uint64
	// chargedAt is the time of the home's latest charge, or else of the delegation.
	chargedAt clock.Millis
	// cost and requested are those of the key's latest request.
	cost      int64
	requested policy.Requested
	penalty   block
	// record and shared are the results of keyEngine.shownRecords, or nil if those are zero. They are never modified.
	record, shared *KeyRecord
}

// A homeLimit is the home's state of a key under one limit.
type homeLimit struct {
	half
	// exact is the usage at the delegation plus the home's real costs. It supplies the numbers of each decision.
	exact usage
	// attempts is exact plus the costs that the home has refused for its half, or nil; see home_charge.go. No message has it.
	attempts *usage
	// forgiven is what resets and refunds had given back in the window before the delegation. It is only for display.
	forgiven escrow.Credits
	// periods has the key's usage in earlier calendar windows, or is nil. It is never modified.
	periods *keyPeriods
}

// advance moves the limit to the window that contains now.
func (l *homeLimit) advance(p *policyState, now clock.Millis) {
	ended := PeriodUsage{Window: l.window, Used: max(0, l.exact.units-l.assumed), Assumed: l.assumed}
	ended.ToppedUp, ended.Forgiven = l.toppedUp, l.forgiven
	if !l.half.advance(p, now) {
		return
	}
	l.exact, l.attempts, l.forgiven = usage{}, nil, 0
	if p.keepsPeriods() && !ended.isEmpty() {
		l.periods = new(l.periods.with(endedPeriod{PeriodUsage: ended}, p.calendarWindow))
		l.periods.setCurrentEnd(max(l.periods.currentEnd, l.secondEnd), p.calendarWindow)
	}
}

// shownRecords is like keyEngine.shownRecords, with the records of s.
func (s *keyState) shownRecords(p *policyState, now clock.Millis) (own, shared KeyRecord) {
	if p.WindowOf != "" {
		return own, shared
	}
	return cmp.Or(s.record, &noRecord).At(now), cmp.Or(s.shared, &noRecord).At(now)
}

// limitUnder returns the state under the policy or window p, or nil.
func (s *keyState) limitUnder(p *policyState) *homeLimit {
	for i := range s.limits {
		if s.limits[i].policy == p.Name {
			return &s.limits[i]
		}
	}
	return nil
}

// resolveLimit is like keyEngine.limitOf, with the record and the penalty of s.
func (s *keyState) resolveLimit(p *policyState, key []byte, requested policy.Requested, now clock.Millis) keyLimit {
	if p.WindowOf != "" {
		requested.Limit = 0
	}
	record := *cmp.Or(s.record, &noRecord)
	if s.shared != nil {
		record.takeShared(s.shared)
	}
	l := p.limitWithRecord(key, &record, requested, now)
	if p.BlockFor > 0 && now < s.penalty.until {
		l.addBlock(strategy.ReasonBlocked, s.penalty.until)
	}
	return l
}

// clone turns a shallow copy of a keyState into a deep one.
func (s *keyState) clone() {
	s.limits = slices.Clone(s.limits)
	for i := range s.limits {
		l := &s.limits[i]
		l.exact, l.doubled = l.exact.clone(), l.doubled.clone()
		if l.attempts != nil {
			l.attempts = new(l.attempts.clone())
		}
	}
}

// A messageRoom is the room that is left in a message.
type messageRoom int

// take subtracts the length of an encoded item and its terminator from the room, and reports whether the item has fit.
func (b *messageRoom) take(encoded []byte) bool {
	if len(encoded) >= int(*b) {
		return false
	}
	*b -= messageRoom(len(encoded) + 1)
	return true
}

// IsEmpty reports whether q is the zero HomeRequest.
func (q *HomeRequest) IsEmpty() bool {
	return len(q.Returns)+len(q.Reports)+len(q.Asks) == 0 && !q.HoldsEarlierKeys
}

// IsEmpty reports whether a is the zero HomeReply.
func (a *HomeReply) IsEmpty() bool {
	return len(a.Ended)+len(a.Reported)+len(a.Delegations)+len(a.Recalls)+len(a.Crowded)+len(a.Deferred)+len(a.Offers) == 0
}

// Encode returns q as both clusters store it in their logs, or nil if q is empty.
func (q *HomeRequest) Encode() []byte {
	if q.IsEmpty() {
		return nil
	}
	return appendHomeRequest(nil, q)
}

// Encode returns a as both clusters store it in their logs, or nil if a is empty.
func (a *HomeReply) Encode() []byte {
	if a.IsEmpty() {
		return nil
	}
	return appendHomeReply(nil, a)
}

// DecodeHomeRequest is the inverse of HomeRequest.Encode. It fails with a FieldError.
func DecodeHomeRequest(b []byte) (HomeRequest, error) {
	return decodeHomeMessage(b, (*reader).homeRequest)
}

// DecodeHomeReply is the inverse of HomeReply.Encode. It fails with a FieldError.
func DecodeHomeReply(b []byte) (HomeReply, error) { return decodeHomeMessage(b, (*reader).homeReply) }

func decodeHomeMessage[M any](b []byte, read func(*reader) M) (none M, _ error) {
	if len(b) == 0 {
		return none, nil
	}
	r := reader{buf: b, format: OldestFormat}
	message := read(&r)
	if len(r.buf) > 0 {
		r.fail("bytes follow its end")
	}
	if r.err != nil {
		return none, fieldError("delegations", fmt.Sprintf("%d bytes", len(b)), "a valid message: %v", r.err)
	}
	return message, nil
}

func appendHomeRequest(b []byte, q *HomeRequest) []byte {
	b = appendStructs(appendStructs(b, q.Returns, appendDelegatedKey), q.Reports, appendDelegatedKey)
	return appendEndOfFields(appendBool(appendList(b, q.Asks, appendAsk), q.HoldsEarlierKeys))
}

func (r *reader) homeRequest() HomeRequest {
	q := HomeRequest{
		Returns: readStructs(r, MaxHomeItems, (*reader).delegatedKey), Reports: readStructs(r, MaxHomeItems, (*reader).delegatedKey),
		Asks: readList(r, MaxHomeItems, (*reader).ask), HoldsEarlierKeys: r.bool(),
	}
	r.endOfFields()
	return q
}

func appendHomeReply(b []byte, a *HomeReply) []byte {
	b = appendList(appendList(b, a.Ended, appendDelegationID), a.Reported, appendDelegationID)
	b = appendStructs(appendStructs(b, a.Delegations, appendDelegatedKey), a.Recalls, appendDelegationRecall)
	b = appendList(appendStrings(b, a.Crowded), a.Deferred, appendDeferredAsk)
	return appendEndOfFields(appendList(b, a.Offers, appendAsk))
}

func (r *reader) homeReply() HomeReply {
	a := HomeReply{
		Ended: readList(r, 2*MaxHomeItems, (*reader).delegationID), Reported: readList(r, MaxHomeItems, (*reader).delegationID),
		Delegations: readStructs(r, MaxHomeItems, (*reader).delegatedKey),
		Recalls:     readStructs(r, MaxHomeItems, (*reader).delegationRecall),
		Crowded:     readList(r, MaxHomeItems, (*reader).policyName),
		Deferred:    readList(r, MaxHomeItems, (*reader).deferredAsk),
		Offers:      readList(r, MaxHomeItems, (*reader).ask),
	}
	r.endOfFields()
	return a
}

func appendAsk(b []byte, ask *Ask) []byte {
	return appendStructs(b, *ask, func(b []byte, k *AskedKey) []byte {
		b = appendNumbers(appendRequested(appendAmount(b, k.Policy, k.Key, k.Cost), k.Requested), k.Replaces)
		b = appendBool(appendNumbers(b, k.DeferredFor), k.CannotWaitForRoot)
		return appendBool(appendBool(b, k.ReplacesEscrow), k.IsInquiry)
	})
}

func (r *reader) ask() Ask {
	return readStructs(r, MaxParts, func(r *reader) AskedKey {
		k := AskedKey{
			Policy: r.policyName(), Key: string(r.key()), Cost: int64(r.credits()), Requested: r.requested(), Replaces: r.uvarint(),
			DeferredFor: clock.Millis(r.count(uint64(idleAfter))), CannotWaitForRoot: r.bool(),
			ReplacesEscrow: r.bool(), IsInquiry: r.bool(),
		}
		r.failOn(checkKey("key", k.Key))
		return k
	})
}

func appendDeferredAsk(b []byte, x *DeferredAsk) []byte {
	return appendNumbers(appendAsk(b, &x.Ask), x.Delay)
}

func (r *reader) deferredAsk() DeferredAsk {
	x := DeferredAsk{r.ask(), clock.Millis(r.count(uint64(idleAfter)))}
	if len(x.Ask) == 0 {
		r.fail("a deferred ask has no keys")
	}
	return x
}

func appendDelegationID(b []byte, id *DelegationID) []byte {
	return appendNumbers(appendString(appendString(b, id.Policy), id.Key), id.Index)
}

func (r *reader) delegationID() DelegationID {
	id := DelegationID{Policy: r.policyName(), Key: string(r.key()), Index: r.uvarint()}
	if name, _ := splitDelegationKey(id.Policy); name != id.Policy || id.Index == 0 {
		r.fail("a delegation has an invalid policy name or no index")
	}
	r.failOn(checkKey("key", id.Key))
	return id
}

func appendDelegationRecall(b []byte, x *DelegationRecall) []byte {
	return appendBool(appendDelegationID(b, &x.DelegationID), x.Renews)
}

func (r *reader) delegationRecall() DelegationRecall {
	return DelegationRecall{r.delegationID(), r.bool()}
}

func appendDelegatedKey(b []byte, k *DelegatedKey) []byte {
	return appendKeyState(appendDelegationID(b, &k.DelegationID), &k.keyState)
}

func (r *reader) delegatedKey() DelegatedKey { return DelegatedKey{r.delegationID(), r.keyState()} }

// These are the optional fields of a keyState.
const (
	tagKeyStateRecord fieldTag = iota + 1
	tagKeyStateShared
)

// tagLimitPeriods is the optional field of a homeLimit that has the ended periods.
const tagLimitPeriods fieldTag = 1

func appendKeyState(b []byte, s *keyState) []byte {
	b = appendStructs(b, s.limits, func(b []byte, l *homeLimit) []byte {
		b = appendFlagField(appendNumbers(appendUsage(appendHalf(b, &l.half), &l.exact), l.forgiven), tagLimitPeriods, l.periods != nil)
		if l.periods != nil {
			b = appendKeyPeriods(b, l.periods)
		}
		return b
	})
	b = appendRequested(appendNumbers(b, s.generation, uint64(s.chargedAt), uint64(s.cost)), s.requested)
	b = appendNumbers(b, s.penalty.from, s.penalty.until, s.penalty.retryAt)
	if s.record != nil {
		b = appendKeyRecord(appendFlagField(b, tagKeyStateRecord, true), s.record)
	}
	if s.shared != nil {
		b = appendKeyRecord(appendFlagField(b, tagKeyStateShared, true), s.shared)
	}
	return appendEndOfFields(b)
}

func (r *reader) keyState() keyState {
	s := keyState{
		limits: readStructs(r, 1+policy.MaxWindows, func(r *reader) homeLimit {
			l := homeLimit{half: r.half(), exact: r.usage(), forgiven: r.credits()}
			if r.hasField(tagLimitPeriods) {
				l.periods = new(r.keyPeriods())
			}
			return l
		}),
		generation: r.count(MaxGeneration), chargedAt: r.millis(), cost: int64(r.credits()), requested: r.requested(),
		penalty: block{r.millis(), r.millis(), r.millis()},
	}
	if r.hasField(tagKeyStateRecord) {
		s.record = new(r.keyRecord())
		r.failOn(s.record.validate())
	}
	if r.hasField(tagKeyStateShared) {
		s.shared = new(r.keyRecord())
		r.failOn(s.shared.validate())
	}
	r.endOfFields()
	if s.penalty.retryAt < s.penalty.until {
		r.fail("the retry time of a block precedes its end")
	}
	return s
}
