package fsm

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// A sharedLimit records which edges, or regions, have shares of the concurrency limit of one key.
// It exists only while at least one of them has a share, which may be of size 0. Slots and permits
// have their own records, but are granted only if the sharedLimit has capacity left for them; see
// freePermits.
type sharedLimit struct {
	share.Pool
	// limitID is the id of the policy's concurrencyLimit.
	limitID uint32
	key     string
	// estimate is the aggregate, by the policy's Concurrency.Aggregate rule, of the limits that the
	// edges have estimated themselves. It is recomputed only after the limit has been redivided,
	// and is 0 if there were no estimates or the policy never had such a rule.
	estimate int64
	// fromParent is the region's own share of the limit. It is set only in a region, under a policy
	// of the root.
	fromParent regionShare
	// contendedSince and contendedUntil bound the latest period, on the cluster clock, during which
	// edges must report promptly when their need falls; see checkFull. A step of the clock may end the
	// period early, which only makes the next shortage start a new one.
	contendedSince, contendedUntil clock.Millis

	// expiryCheckAt is when expireShares next examines the record, on the cluster clock. No share
	// expires before then. It is 0 only while the first share is added.
	expiryCheckAt clock.Millis
}

func (c *sharedLimit) isContended(now clock.Millis) bool { return now < c.contendedUntil }

// sharedLimitTable describes the table of the concurrency limits of which edges have shares.
var sharedLimitTable = tableSpec[sharedLimit]{
	name: "shared limit", record: recordSharedLimit, shards: edgeShards,
	table:       func(s *state) **cow.Table[sharedLimit] { return &s.concurrency.sharedLimits },
	clone:       func(c *sharedLimit) { c.Pool = c.Clone() },
	append:      appendSharedLimit,
	read:        (*loader).sharedLimit,
	validate:    func(m *Machine, key string, c *sharedLimit) error { return m.concurrency.checkSharedLimit(key, c) },
	owner:       func(c *sharedLimit) uint32 { return c.limitID },
	size:        (*sharedLimit).size,
	attribution: func(c *sharedLimit) attribution { return attributeToID(c.limitID) },
	tally:       func(c *counters, _ *sharedLimit) { c.states++ },
	onClockStep: func(c *sharedLimit, before, now clock.Millis) {
		c.Step(now - before)
		c.expiryCheckAt += now - before
	},
	hooks: hooks{
		keyed:   true,
		rebuild: func(m *Machine) { m.concurrency.shareExpiries.rebuild(m.concurrency.shareDeadlines) },
		shift:   func(m *Machine, step clock.Millis) { m.concurrency.shareExpiries.shift(step) },
		check:   func(m *Machine) error { return m.concurrency.shareExpiries.check(m.concurrency.shareDeadlines) },
	},
}

// sharedLimitKey builds the table key of a sharedLimit in the scratch buffer e.key.
func (e *concurrencyEngine) sharedLimitKey(limitID uint32, key string) []byte {
	e.key = append(binary.BigEndian.AppendUint32(e.key[:0], limitID), key...)
	return e.key
}

// editSharedLimit returns the sharedLimit of a key for writing, or nil if no edge has a share of
// it. It first updates the record with the current limit, the held slots and permits, and the
// waiting tickets, which may change the shares of edges.
func (e *concurrencyEngine) editSharedLimit(p *policyState, key string) *sharedLimit {
	if p.concurrency.sharedLimits == 0 {
		return nil
	}
	c := cow.Edit(e.sharedLimits, e.sharedLimitKey(p.concurrency.id, key))
	if c == nil {
		return nil
	}
	limit, slots := e.limitInForce(p, key, c, e.m.now), e.heldPermits(p, key)
	first, all := e.queues.forKey(p.concurrency.id, key).waiting()
	e.updateSharedLimit(c, func(t *share.Env) {
		// NB: each of these calls may grant free capacity to edges. So the updates that reduce the
		// free capacity must come before those that increase it.
		c.SetSlots(t, max(c.Slots, slots))
		c.SetLimit(t, limit)
		c.SetSlots(t, slots)
		c.SetQueue(t, first, all)
	})
	return c
}

// limitInForce returns the concurrency limit of a key at now, on the cluster clock. c is the key's
// sharedLimit, or nil if the key has none. limitInForce may run concurrently with itself.
func (e *concurrencyEngine) limitInForce(p *policyState, key string, c *sharedLimit, now clock.Millis) int64 {
	l, others := p.concurrency, p.concurrency.sharedLimits
	if c != nil && c.key == "" {
		others--
	}
	switch {
	case l.retired, p.isOnHold(nil, now) && !p.hasLedgers:
		// Nothing may start under a retired limit or during a recovery hold. For a policy with
		// ledgers, the hold is enforced not here but when its rate limit is charged.
		return 0
	case !p.Concurrency.PerKey && others > 0:
		// The policy used to have a limit for each key, and shares of those limits have not expired
		// yet.
		return 0
	case p.inherited && c == nil:
		// A region has a share of the root's limit only while one of its edges has a share.
		return 0
	case p.inherited:
		return c.fromParent.size
	case e.isBlocked(p, key, c, now):
		return 0
	case p.Concurrency.PerKey:
		return e.perKeyLimit(p, key, now)
	case c != nil && c.estimate > 0 && p.Concurrency.Aggregate != "":
		return min(max(c.estimate, int64(p.Concurrency.MinLimit)), int64(p.Concurrency.MaxLimit))
	}
	return l.limiter.Limit(now)
}

// updateSharedLimit calls change, which may call the share.Pool methods of c, and adds each share
// that changed to the entry's outcome as a push. The generations of shares also serve as fencing
// tokens, so they come from the same counter as the tokens of permits.
func (e *concurrencyEngine) updateSharedLimit(c *sharedLimit, change func(*share.Env)) {
	t, before := &e.shareEnv, share.Generation(max(e.m.token, uint64(e.m.now)*1000))
	t.Now, t.Newest, t.Pushes = e.m.now, before, t.Pushes[:0]
	change(t)
	if t.Newest > before {
		e.m.token = uint64(t.Newest)
	}
	for _, s := range t.Pushes {
		if to := c.Member(s.Holder); to != nil {
			s.Contended, s.Blocked = c.isContended(e.m.now), e.isBlocked(e.m.owner(c.limitID), c.key, c, e.m.now)
			c.fromParent.addTreeTotals(&s)
			e.m.outcome.Pushes = append(e.m.outcome.Pushes, SharePush{Edge: to.Name, Policy: e.m.names[c.limitID], Key: c.key, Share: s})
		}
	}
}

// A SharePush is a changed share that the server should send to its edge without waiting for the
// edge's next report.
type SharePush struct {
	Edge, Policy, Key string
	share.Share
}

// recordRefusal adds one refusal to the policy's counters, for a request for n slots or permits. If
// edges have shares of the limit, it also records the unmet demand in the sharedLimit, so that
// those shares may be lowered to free capacity.
func (e *concurrencyEngine) recordRefusal(p *policyState, key string, n int64) {
	p.Counters.refused++
	if c := e.editSharedLimit(p, key); c != nil {
		e.updateSharedLimit(c, func(t *share.Env) { c.RecordRefusal(t, n) })
	}
}

// applyMemberChange updates a sharedLimit after an edge has joined, left, expired or reported, and
// then serves waiting tickets. It deletes a sharedLimit that has no more edges, so the caller must
// not use c afterwards.
func (e *concurrencyEngine) applyMemberChange(p *policyState, c *sharedLimit) {
	id, key := c.limitID, c.key
	switch {
	case len(c.Members()) == 0:
		cow.Delete(e.sharedLimits, e.sharedLimitKey(id, key))
		e.shareExpiries.remove(sharedLimitID{id, key})
		p.concurrency.sharedLimits--
		if p.concurrency.retired && p.concurrency.unused() {
			e.dropLimit(p)
		}
	case p.Concurrency.Aggregate != "" && c.Events == 0:
		// Events is 0 just after the pool has redivided the limit among the edges. The estimates
		// are aggregated only then, and not for every report.
		estimates := e.estimates[:0]
		for _, x := range c.Members() {
			if x.Estimate > 0 {
				estimates = append(estimates, x.Estimate)
			}
		}
		c.estimate, e.estimates = p.Concurrency.Aggregate.Of(estimates), estimates
	}
	e.serveNext(id, key)
}

// expireRegionShares marks the shares that this region has from its parent as expired. Their sizes
// still apply, but the share of an edge cannot be renewed until the parent replies again.
func (e *concurrencyEngine) expireRegionShares() {
	cow.EditAllLater(e.sharedLimits, func(c *sharedLimit) { c.fromParent.ttl = 0 })
}

// dropRegionShares forgets the shares that this region has from its parent.
func (e *concurrencyEngine) dropRegionShares() {
	cow.EditAllLater(e.sharedLimits, func(c *sharedLimit) { c.fromParent = regionShare{} })
}

func (e *concurrencyEngine) checkSharedLimit(_ string, c *sharedLimit) error {
	if p := e.m.owner(c.limitID); !p.hasConcurrencyLimit(c.limitID) {
		return fmt.Errorf("shared limit %q: id %d is not that of a concurrency limit", c.key, c.limitID)
	}
	if len(c.Members()) == 0 {
		return fmt.Errorf("shared limit %q has no edges", c.key)
	}
	for _, x := range c.Members() {
		if x.ExpiresAt < c.expiryCheckAt || x.ExpiresAt > e.m.now+concurrency.MaxShareTTL {
			return fmt.Errorf("shared limit %q: the share of %q until %d ends before its check at %d, or lasts too long at %d",
				c.key, x.Name, x.ExpiresAt, c.expiryCheckAt, e.m.now)
		}
	}
	if err := c.Check(share.Generation(e.m.token)); err != nil {
		return fmt.Errorf("shared limit %q: %w", c.key, err)
	}
	return nil
}

// tagSharedLimitFromParent is the optional field of a shared limit's record that has sharedLimit.fromParent.
const tagSharedLimitFromParent fieldTag = 1

func appendSharedLimit(b []byte, _ string, c *sharedLimit) []byte {
	b = appendString(appendNumbers(b, c.limitID), c.key)
	b = appendNumbers(b, c.estimate, c.Limit, c.Slots, c.RefusedSlots, c.KeptForSlots, c.Shortfall, c.Events, c.HeadSlots, c.QueuedSlots)
	b = appendNumbers(b, c.OpensAt, c.RefusedAt, c.SlotsSince, c.HeadSince, c.contendedSince, c.contendedUntil, c.expiryCheckAt)
	b = appendStructs(appendNumbers(b, c.NextToLower), c.Members(), func(b []byte, x *share.Member) []byte {
		b = appendNumbers(b, uint64(x.Holder), uint64(x.Generation), x.Seq)
		b = appendNumbers(b, x.Share, x.High, x.InUse, x.Want, x.Estimate, x.Waiting, x.Spare)
		b = appendNumbers(b, x.ExpiresAt, x.TurnSince, x.OverSince)
		return appendString(appendBool(b, x.UsesSlots), x.Name)
	})
	return c.fromParent.append(b, tagSharedLimitFromParent)
}

func (l *loader) sharedLimit(r *reader) ([]byte, *sharedLimit) {
	sum := func() int64 { return int64(r.count(math.MaxInt64 / 4)) }
	c := &sharedLimit{limitID: r.id(), key: r.string(MaxKeyLen), estimate: r.requestCount()}
	s := share.State{
		Limit: r.requestCount(), Slots: sum(), RefusedSlots: sum(), KeptForSlots: sum(), Shortfall: sum(), Events: sum(),
		HeadSlots: sum(), QueuedSlots: sum(),
		OpensAt: r.millis(), RefusedAt: r.millis(), SlotsSince: r.millis(), HeadSince: r.millis(),
	}
	c.contendedSince, c.contendedUntil, c.expiryCheckAt = r.millis(), clock.Millis(sum()), clock.Millis(sum())
	s.NextToLower = escrow.HolderID(r.uvarint())
	members := readStructs(r, maxShareHolders, func(r *reader) share.Member {
		return share.Member{
			Holder: escrow.HolderID(r.uvarint()), Generation: share.Generation(r.uvarint()), Seq: r.uvarint(),
			Share: r.requestCount(), High: r.requestCount(), InUse: r.requestCount(), Want: r.requestCount(), Estimate: r.requestCount(),
			Waiting: r.requestCount(), Spare: r.requestCount(),
			ExpiresAt: clock.Millis(sum()), TurnSince: r.millis(), OverSince: r.millis(), UsesSlots: r.bool(), Name: r.string(MaxEdgeIDLen),
		}
	})
	c.fromParent = r.regionShare(tagSharedLimitFromParent)
	var err error
	c.Pool, err = share.Load(s, members, share.Generation(l.m.token))
	if err != nil {
		r.fail(err.Error())
	}
	return l.m.concurrency.sharedLimitKey(c.limitID, c.key), c
}

// requestCount reads a number from 0 to share.MaxShare, typically a number of concurrent requests.
func (r *reader) requestCount() int64 { return int64(r.count(share.MaxShare)) }

// A sharedLimitID identifies a sharedLimit by the id of its concurrencyLimit and its key.
type sharedLimitID struct {
	limitID uint32
	key     string
}

func (a sharedLimitID) compare(b sharedLimitID) int {
	return cmp.Or(cmp.Compare(a.limitID, b.limitID), cmp.Compare(a.key, b.key))
}

// scheduleShareExpiry ensures that expireShares examines c once the cluster clock reaches at, or
// earlier.
func (e *concurrencyEngine) scheduleShareExpiry(c *sharedLimit, at clock.Millis) {
	if c.expiryCheckAt == 0 || at < c.expiryCheckAt {
		c.expiryCheckAt = at
		e.shareExpiries.set(sharedLimitID{c.limitID, c.key}, at)
	}
}

// expireShares reclaims the shares of edges that did not report in time. It stops once it has examined
// about maxRecords shares.
func (e *concurrencyEngine) expireShares(maxRecords int) {
	for maxRecords > 0 && e.shareExpiries.isDue(e.m.now) {
		id := e.shareExpiries.first()
		c := cow.Edit(e.sharedLimits, e.sharedLimitKey(id.limitID, id.key))
		maxRecords -= len(c.Members())
		e.expireSharesOf(c)
	}
}

// expireSharesOf reclaims the expired shares of one limit. It may delete c.
func (e *concurrencyEngine) expireSharesOf(c *sharedLimit) {
	c.expiryCheckAt = 0
	if end := c.NextExpiry(); end > e.m.now {
		e.scheduleShareExpiry(c, end)
		return
	}
	p := e.m.editPolicy([]byte(e.m.names[c.limitID]))
	c = e.editSharedLimit(p, c.key)
	before := len(c.Members())
	e.updateSharedLimit(c, c.Expire)
	p.concurrency.reclaimed += int64(before - len(c.Members()))
	if len(c.Members()) > 0 {
		e.scheduleShareExpiry(c, c.NextExpiry())
	}
	e.applyMemberChange(p, c)
}

// shareDeadlines yields the ID and the expiryCheckAt of each shared limit.
func (e *concurrencyEngine) shareDeadlines(yield func(sharedLimitID, clock.Millis) bool) {
	for _, c := range cow.All(e.sharedLimits) {
		if !yield(sharedLimitID{c.limitID, c.key}, c.expiryCheckAt) {
			return
		}
	}
}
