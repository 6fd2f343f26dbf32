package transport

import (
	"context"
	"hash/maphash"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/fsm"
)

// A KeyChange says that the limit or the count of a key was changed by a SetKeys or an AdjustKey,
// so that a cached denial of the key may be wrong.
type KeyChange struct {
	Policy, Key string
	// AllKeys is true if any key of the policy may have changed. Key is empty then.
	AllKeys bool
}

const (
	// keptKeyChanges is how many changes a reader of a KeyChangeLog may fall behind before it misses some.
	keptKeyChanges = 4096
	// maxNamedKeys is the largest number of keys that one entry adds to a KeyChangeLog, and that
	// one call of KeyChangeReader.Read returns. A larger number is summarized by one change for
	// each policy.
	maxNamedKeys = 256
)

// A KeyChangeLog has the recent changes of keys that this node knows of: those in its replica and, in a
// region, those that the parent has announced. Its size is fixed, and adding to it takes the same time for
// any number of readers. It is safe for concurrent use, and its zero value is empty.
type KeyChangeLog struct {
	// versions counts the changes for each hash of a key's or a policy's name. losses counts the calls of
	// AddLoss.
	versions [1 << 12]atomic.Uint64
	losses   atomic.Uint64

	mu sync.Mutex // guards the fields below
	// recent has the change with the sequence number n at the index n % keptKeyChanges.
	recent []KeyChange
	// next is the sequence number of the next change. A reader that has not read up to complete has missed
	// changes.
	next, complete uint64
	added          chan struct{} // closed at the next change; nil if there are no readers
}

var keyChangeSeed = maphash.MakeSeed()

func (l *KeyChangeLog) versionOf(name string) *atomic.Uint64 {
	return &l.versions[maphash.String(keyChangeSeed, name)%uint64(len(l.versions))]
}

// Version returns a number that grows with every change of the key, and sometimes with that of another
// key. That includes the keys with the same name under other policies, because several token budgets can
// share a count. Version takes no lock.
func (l *KeyChangeLog) Version(policy, key string) uint64 {
	return l.losses.Load() + l.versionOf(policy).Load() + l.versionOf(key).Load()
}

// Add records changes. It does not keep the slice.
func (l *KeyChangeLog) Add(changes []KeyChange) {
	if len(changes) == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.recent == nil {
		l.recent = make([]KeyChange, keptKeyChanges)
	}
	for _, c := range summarizeKeyChanges(changes) {
		if c.AllKeys {
			l.versionOf(c.Policy).Add(1)
		} else {
			l.versionOf(c.Key).Add(1)
		}
		l.recent[l.next%keptKeyChanges] = c
		l.next++
	}
	l.wakeReaders()
}

// AddLoss records that any key may have changed without a call of Add.
func (l *KeyChangeLog) AddLoss() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.losses.Add(1)
	l.next++
	l.complete = l.next
	l.wakeReaders()
}

func (l *KeyChangeLog) wakeReaders() {
	if l.added != nil {
		close(l.added)
		l.added = nil
	}
}

// A KeyChangeReader is a position in a KeyChangeLog. It must be used by one goroutine at a time.
type KeyChangeReader struct {
	log     *KeyChangeLog
	next    uint64
	hasRead bool
}

// NewReader returns a reader that has missed all changes so far.
func (l *KeyChangeLog) NewReader() *KeyChangeReader { return &KeyChangeReader{log: l} }

// Read returns the changes since the previous call, and a channel that is closed when there are more. If
// missed is true, any key may have changed, and changes is empty.
func (r *KeyChangeReader) Read() (changes []KeyChange, missed bool, more <-chan struct{}) {
	l := r.log
	l.mu.Lock()
	missed = !r.hasRead || r.next < l.complete || l.next-r.next > keptKeyChanges
	for n := r.next; n < l.next && !missed; n++ {
		changes = append(changes, l.recent[n%keptKeyChanges])
	}
	r.next, r.hasRead = l.next, true
	if l.added == nil {
		l.added = make(chan struct{})
	}
	more = l.added
	l.mu.Unlock()
	return summarizeKeyChanges(changes), missed, more
}

// summarizeKeyChanges returns changes if there are at most maxNamedKeys, and otherwise one change for each
// of their policies.
func summarizeKeyChanges(changes []KeyChange) []KeyChange {
	if len(changes) <= maxNamedKeys {
		return changes
	}
	var summary []KeyChange
	seen := make(map[string]bool)
	for _, c := range changes {
		if !seen[c.Policy] {
			seen[c.Policy], summary = true, append(summary, KeyChange{Policy: c.Policy, AllKeys: true})
		}
	}
	return summary
}

// KeyChanges returns the log of the keys that have changed.
func (r *Replica) KeyChanges() *KeyChangeLog { return &r.keyChanges }

// announceKeyChanges records the keys that the latest entry has changed. r.mu must be held.
func (r *Replica) announceKeyChanges(keys []fsm.ChangedKey) {
	changes := make([]KeyChange, len(keys))
	for i, k := range keys {
		changes[i] = KeyChange{Policy: k.Policy, Key: k.Key}
	}
	r.keyChanges.Add(changes)
}

// AwaitApplied returns once the replica has applied the entry with the given index, or with the
// error of ctx.
func (r *Replica) AwaitApplied(ctx context.Context, index uint64) error {
	return r.applied.Wait(ctx, index)
}
