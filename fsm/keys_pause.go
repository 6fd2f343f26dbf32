package fsm

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// MaxPause is the length of the longest pause, in ms.
const MaxPause clock.Millis = 60 * 60 * 1000

// PauseKey is the command that blocks a key for a while on behalf of an application. It never shortens a pause. The key's leases
// are recalled, and so is the key itself from its home. The key is not delegated during the pause.
//
// Applications can pause keys, so a pause is not part of the key's record, which would exempt the key from maxKeys. A policy has at
// most maxKeys pauses. A pause does not apply to a request whose limit is unlimited. FieldUnblock ends a pause.
//
// The command is refused with ErrUnknownPolicy, ErrUnknownPlan, ErrUnsupported if the policy does not count keys, ErrExhausted,
// ErrForward in a region that has inherited the policy, or a FieldError, as for an unlimited key.
type PauseKey struct {
	Policy, Key string
	// Duration is in [0, MaxPause], and counts from when the command is applied. With 0, nothing changes.
	Duration clock.Millis
	// Requested is what the key's requests ask for, so that the command knows their limit.
	Requested policy.Requested
}

func (*PauseKey) kind() Kind { return KindPauseKey }

// Validate reports the first field that is out of range.
func (c *PauseKey) Validate() error {
	if c.Duration < 0 || c.Duration > MaxPause {
		return fieldError("duration_ms", c.Duration, "0 to %d", MaxPause)
	}
	return cmp.Or(checkPolicyName(c.Policy), checkKey("key", c.Key), validateRequested(c.Requested))
}

func (c *PauseKey) append(b []byte) []byte {
	return appendRequested(appendNumbers(appendString(appendString(b, c.Policy), c.Key), c.Duration), c.Requested)
}

func (r *reader) pauseKey() *PauseKey {
	return &PauseKey{Policy: r.policyName(), Key: string(r.key()), Duration: r.millis(), Requested: r.requested()}
}

var pauseKeyCommand = newCommandSpec(KindPauseKey, (*reader).pauseKey, asCommand, func(m *Machine, c *PauseKey) Result {
	until, err := m.Keys().pauseKey(c)
	return Result{Err: err, ResultDetails: ResultDetails{PausedUntil: until}}
})

// pauseKey executes a PauseKey, and returns the end of the key's pause, or 0.
func (ops Keys) pauseKey(c *PauseKey) (clock.Millis, error) {
	m, p, key := ops.m, ops.m.editPolicy([]byte(c.Policy)), []byte(c.Key)
	if err := cmp.Or(checkCountsKeys(p, c.Policy), c.Validate()); err != nil {
		return 0, err
	}
	if err := p.checkRequested(c.Requested); err != nil {
		return 0, err
	}
	if m.keys.limitOf(p, key, c.Requested, m.now).Unlimited {
		return 0, fieldError("key", abbreviate(c.Key), "a key with a limit, because an unlimited key cannot be paused")
	}
	until := m.after(c.Duration)
	if current := m.keys.pausedUntil(p, key, m.now); until <= max(current, m.now) {
		return current, nil
	}
	if err := m.keys.checkRoomForPause(p, key); err != nil {
		return 0, err
	}
	m.delegations.recallForChange(p, key, false)
	ops.setPause(p, key, until)
	m.reportKeyChange(p, c.Key)
	return until, nil
}

// setPause is like keyEngine.storePause, and tells the key's counter if the key's block changes.
func (ops Keys) setPause(p *policyState, key []byte, until clock.Millis) {
	before := ops.m.keys.limitOf(p, key, policy.Requested{}, ops.m.now)
	ops.m.keys.storePause(p, key, until)
	if ops.m.keys.limitOf(p, key, policy.Requested{}, ops.m.now) != before {
		ops.m.keyCounterOf(p).limitChanged(p, key, &before)
	}
}

// A storedPause is the pause of one key. It may have ended.
type storedPause struct {
	policy  uint32 // policyState.recordsID
	version versionStamp
	until   clock.Millis // on the cluster clock
}

// pauseTable describes the table of pauses.
var pauseTable = tableSpec[storedPause]{
	name: "pause", record: recordPause, shards: budgetShards,
	table: func(s *state) **cow.Table[storedPause] { return &s.keys.pauses },
	append: func(b []byte, key string, x *storedPause) []byte {
		return appendNumbers(appendNumbers(appendString(b, key), x.version), x.until)
	},
	read: func(l *loader, r *reader) ([]byte, *storedPause) {
		key, id := l.idKey(r)
		return key, &storedPause{id, r.versionStamp(), r.millis()}
	},
	verifiesAlone: true,
	validate: func(m *Machine, key string, x *storedPause) error {
		if !m.keys.isRecordsID(x.policy) {
			return fmt.Errorf("pause %q: %d is not the ID of a policy", key[policyIDLen:], x.policy)
		}
		return nil
	},
	size:        func(*storedPause, string) int { return pauseBytes },
	attribution: func(x *storedPause) attribution { return attributeToID(x.policy) },
	expiresAt: func(m *Machine, x *storedPause) clock.Millis {
		if m.keys.isPauseDropped(x) {
			return 0
		}
		return x.until
	},
	onRemove: func(m *Machine, x *storedPause) { m.keys.countPause(x, -1) },
	hooks: hooks{
		expiresWithPolicy: true, survivesRecovery: true,
		rebuild: func(m *Machine) { m.keys.recountPauses() },
		check:   func(m *Machine) error { return m.keys.checkPauseCounts() },
	},
}

// pauseOf returns the stored pause of a key for reading, or nil. It may run concurrently with itself.
func (e *keyEngine) pauseOf(p *policyState, key []byte) *storedPause {
	if p.pauses == 0 {
		return nil
	}
	var buf [policyIDLen + MaxKeyLen]byte
	if x := cow.Get(e.pauses, appendTableKey(buf[:0], p.recordsID, key)); x != nil && x.version >= p.recordsFrom {
		return x
	}
	return nil
}

// pausedUntil returns the end of the key's pause, or 0 if the key is not paused at now. It may run concurrently with itself.
func (e *keyEngine) pausedUntil(p *policyState, key []byte, now clock.Millis) clock.Millis {
	if x := e.pauseOf(p, key); x != nil && now < x.until {
		return x.until
	}
	return 0
}

// pausedUntilUnder is like pausedUntil for the requests that have the limit l. An application could not exhaust an unlimited key,
// so it must not be able to stop that key's requests by naming another plan.
func (e *keyEngine) pausedUntilUnder(l *keyLimit, p *policyState, key []byte, now clock.Millis) clock.Millis {
	if l.Unlimited {
		return 0
	}
	return e.pausedUntil(p, key, now)
}

// checkRoomForPause returns an error that wraps ErrExhausted if the policy has no room for a pause of the key.
func (e *keyEngine) checkRoomForPause(p *policyState, key []byte) error {
	if e.pauseOf(p, key) != nil {
		return nil
	}
	e.m.newKeys++ // This makes the sweep free more records.
	if p.pauses >= p.KeyBound() {
		return fmt.Errorf("key: policy %q has %d paused keys, the maximum (maxKeys): %w", p.Name, p.pauses, ErrExhausted)
	}
	if err := e.m.bounds.checkRoomOfPolicy(p.Name, forKnownKey, pauseBytes+tableKeyBytes(policyIDLen+len(key))); err != nil {
		return fmt.Errorf("there is no room for more paused keys: %w", err)
	}
	return nil
}

// storePause replaces the end of the key's pause. It removes the pause if until is 0.
func (e *keyEngine) storePause(p *policyState, key []byte, until clock.Millis) {
	if e.pauseOf(p, key) != nil {
		p.pauses--
	}
	tableKey := e.m.tableKey(e.m.ensureRecordsID(p), key)
	if until == 0 {
		cow.Delete(e.pauses, tableKey)
		return
	}
	cow.PutAt(e.pauses, cow.Locate(e.pauses, tableKey), tableKey, &storedPause{p.recordsID, e.m.currentVersion(), until}, until)
	p.pauses++
}

// isPauseDropped reports whether the policy of a pause is gone or has dropped its records.
func (e *keyEngine) isPauseDropped(x *storedPause) bool {
	p := e.m.owner(x.policy)
	return p == nil || x.version < p.recordsFrom
}

// countPause is like count for a pause.
func (e *keyEngine) countPause(x *storedPause, n int) {
	if !e.isPauseDropped(x) {
		e.m.editPolicy([]byte(e.m.names[x.policy])).pauses += n
	}
}

// recountPauses rebuilds the derived state from the pauses.
func (e *keyEngine) recountPauses() {
	cow.EditIf(e.m.policies, func(p *policyState) bool { return p.pauses != 0 }, func(p *policyState) { p.pauses = 0 })
	for _, x := range cow.All(e.pauses) {
		e.countPause(x, 1)
	}
}

// checkPauseCounts returns an error if the number of pauses of a policy is counted wrongly.
func (e *keyEngine) checkPauseCounts() error {
	found := make(map[uint32]int)
	for _, x := range cow.All(e.pauses) {
		if !e.isPauseDropped(x) {
			found[x.policy]++
		}
	}
	var errs []error
	for name, p := range cow.Sorted(e.m.policies) {
		if p.pauses != found[p.recordsID] {
			errs = append(errs, fmt.Errorf("policy %q counts %d pauses and has %d", name, p.pauses, found[p.recordsID]))
		}
	}
	return errors.Join(errs...)
}
