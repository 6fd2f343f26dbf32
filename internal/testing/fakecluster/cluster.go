// Package fakecluster is an in-memory cluster for tests and simulations. It runs the real state
// machine and the real conversions of package wire, with a mutex in place of the Raft log: every
// command gets a log entry of its own.
//
// The package exists for code that package server imports, and whose tests therefore cannot start a
// real node, and for simulations that need their own clock. Other tests should use
// package testcluster, which also covers authorization, forwarding and the node's own credits.
package fakecluster

import (
	"bytes"
	"cmp"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
)

// Config describes a new cluster.
type Config struct {
	// ID is the cluster's ID. If ID is empty, the cluster is not bootstrapped.
	ID string
	// Settings are the cluster's settings. The zero value means [fsm.DefaultSettings].
	Settings fsm.Settings
	// Policies are the cluster's initial policies.
	Policies []policy.Policy
	// Clock reads the cluster clock. It must not call the cluster. Nil means [WallClock].
	Clock func() clock.Millis
}

// A Cluster is an in-memory cluster. It is safe for concurrent use.
type Cluster struct {
	clock func() clock.Millis

	mu              sync.Mutex // guards the fields below
	machine         *fsm.Machine
	term            uint64
	subscribers     []func(entry []byte, out *fsm.Outcome)
	policiesChanged chan struct{} // closed and replaced when the policies change
	recallProgress  chan struct{} // closed and replaced by each entry that has Wakeups
	lastWakeup      uint64        // the index of the latest such entry
	latency         time.Duration
	failure         error
	leaderlessUntil time.Time
}

// WallClock returns the current time, which is virtual under testing/synctest.
func WallClock() clock.Millis { return clock.Millis(time.Now().UnixMilli()) }

// New returns a cluster. It fails if the settings or the policies are invalid.
func New(cfg Config) (*Cluster, error) {
	c := &Cluster{clock: cfg.Clock, machine: fsm.New(), policiesChanged: make(chan struct{}), recallProgress: make(chan struct{})}
	if c.clock == nil {
		c.clock = WallClock
	}
	if cfg.ID != "" {
		if err := c.Commit(fsm.Bootstrap{ClusterID: cfg.ID, Settings: cmp.Or(cfg.Settings, fsm.DefaultSettings())}); err != nil {
			return nil, fmt.Errorf("bootstrap: %w", err)
		}
	}
	if len(cfg.Policies) > 0 {
		if err := c.Commit(fsm.Policies{Put: cfg.Policies}); err != nil {
			return nil, fmt.Errorf("apply policies: %w", err)
		}
	}
	return c, nil
}

// Now reads the cluster clock.
func (c *Cluster) Now() clock.Millis { return c.clock() }

// Query calls f with the state machine. f must not change the machine, and may call no method of
// the cluster except Now.
func (c *Cluster) Query(f func(*fsm.Machine)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f(c.machine)
}

// Machine returns the state machine for reading. Unlike Query it holds no lock while the caller
// reads, so the caller must ensure that nothing is applied meanwhile.
func (c *Cluster) Machine() (machine *fsm.Machine) {
	c.Query(func(m *fsm.Machine) { machine = m })
	return machine
}

// Index returns the index of the last log entry.
func (c *Cluster) Index() (index uint64) {
	c.Query(func(m *fsm.Machine) { index = m.Index() })
	return index
}

// SetTerm sets the Raft term of the entries that follow.
func (c *Cluster) SetTerm(term uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.term = term
}

// Subscribe arranges for f to be called with every later log entry and its outcome. f runs on the
// goroutine that applied the entry, and may call the cluster.
func (c *Cluster) Subscribe(f func(entry []byte, out *fsm.Outcome)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.subscribers = append(c.subscribers, f)
}

// Apply executes a command at once, regardless of latency and injected failures. If the state
// machine refuses the command, Apply returns both the result and the result's error.
func (c *Cluster) Apply(cmd fsm.Command) (wire.Applied, error) {
	if err := cmd.Validate(); err != nil {
		return wire.Applied{}, err
	}
	return c.appendEntry(func() (uint64, []byte, error) {
		batch := fsm.Batch{Term: c.term, Format: max(c.machine.ClusterVersion(), fsm.OldestFormat)}
		encoded := batch.Format.Encode(cmd)
		if len(encoded) > fsm.MaxEntryBytes {
			return 0, nil, wire.Error(codes.InvalidArgument, "the command does not fit into a log entry", reason.TooLarge, nil)
		}
		batch.AddEncoded(encoded)
		return c.machine.Index() + 1, batch.Finish(c.clock(), 1), nil
	})
}

// Commit is like Apply, but returns only the error. With Query and Now it implements federation.Log.
func (c *Cluster) Commit(cmd fsm.Command) error {
	_, err := c.Apply(cmd)
	return err
}

// An entryFunc returns the next log entry, which must have one command. It is called with mu held.
type entryFunc func() (index uint64, entry []byte, err error)

// appendEntry applies the next log entry and notifies the subscribers.
func (c *Cluster) appendEntry(next entryFunc) (wire.Applied, error) {
	c.mu.Lock()
	entry, out, err := c.applyLocked(next)
	subscribers := c.subscribers
	c.mu.Unlock()
	if err != nil {
		return wire.Applied{}, err
	}
	for _, f := range subscribers {
		f(entry, &out)
	}
	result := &out.Results[0]
	return wire.Applied{Result: result, Index: out.Index, Now: out.Now}, result.Err
}

func (c *Cluster) applyLocked(next entryFunc) ([]byte, fsm.Outcome, error) {
	index, entry, err := next()
	if err != nil {
		return nil, fsm.Outcome{}, err
	}
	out, err := c.machine.Apply(index, entry, true)
	if err != nil {
		panic(err) // A real node halts too. An error could pass for an injected failure.
	}
	if len(out.ChangedPolicies) > 0 {
		close(c.policiesChanged)
		c.policiesChanged = make(chan struct{})
	}
	if len(out.Wakeups) > 0 {
		close(c.recallProgress)
		c.recallProgress, c.lastWakeup = make(chan struct{}), index
	}
	return entry, out, nil
}

// Snapshot returns a snapshot of the state machine.
func (c *Cluster) Snapshot() (snapshot []byte) {
	c.Query(func(m *fsm.Machine) { snapshot = snapshotOf(m) })
	return snapshot
}

func snapshotOf(m *fsm.Machine) []byte {
	var b bytes.Buffer
	_, _ = m.Freeze().WriteTo(&b) // Writing to a buffer cannot fail.
	return b.Bytes()
}

// Restart replaces the state machine with one that is loaded from a snapshot of the current state.
func (c *Cluster) Restart() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.loadLocked(snapshotOf(c.machine))
}

// Rollback returns the cluster to an earlier snapshot without a recovery, as if an operator had
// copied old data directories back. Holders are not told.
func (c *Cluster) Rollback(snapshot []byte) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.loadLocked(snapshot)
}

// Recover returns the cluster to an earlier snapshot and applies a recovery, in one step.
func (c *Cluster) Recover(snapshot []byte, cmd fsm.Recover) error {
	_, err := c.appendEntry(func() (uint64, []byte, error) {
		if err := c.loadLocked(snapshot); err != nil {
			return 0, nil, err
		}
		index, entry := c.machine.RecoveryEntry(cmd)
		return index, entry, nil
	})
	return err
}

func (c *Cluster) loadLocked(snapshot []byte) error {
	m, err := fsm.Restore(bytes.NewReader(snapshot))
	if err != nil {
		return err
	}
	c.machine = m
	return nil
}
