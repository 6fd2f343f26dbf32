package transport

import (
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// A heldRaft accepts entries and resolves their futures when the test releases them.
type heldRaft struct {
	mu      sync.Mutex // guards the rest
	entries []fsm.Entry
	sizes   []int
	held    []chan struct{}
	machine *fsm.Machine
}

func newHeldRaft(t testing.TB) *heldRaft {
	h := &heldRaft{machine: fsm.New()}
	var b fsm.Batch
	b.Add(fsm.Bootstrap{ClusterID: "c", Settings: fsm.DefaultSettings()})
	if _, err := h.machine.Apply(1, b.Finish(0, 1), false); err != nil {
		t.Fatal(err)
	}
	return h
}

// An entryFuture is one entry on its way through a heldRaft.
type entryFuture struct {
	raft  *heldRaft
	index uint64
	entry []byte
	held  chan struct{}
	out   fsm.Outcome
}

func (h *heldRaft) apply(entry []byte, _ time.Duration) raft.ApplyFuture {
	e, err := fsm.Decode(entry)
	if err != nil {
		panic(err)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	f := &entryFuture{raft: h, index: uint64(len(h.entries) + 2), entry: entry, held: make(chan struct{})}
	h.entries, h.sizes, h.held = append(h.entries, e), append(h.sizes, len(entry)), append(h.held, f.held)
	return f
}

func (f *entryFuture) Error() error {
	<-f.held
	f.raft.mu.Lock()
	defer f.raft.mu.Unlock()
	var err error
	f.out, err = f.raft.machine.Apply(f.index, f.entry, true)
	return err
}

func (f *entryFuture) Index() uint64 { return f.index }
func (f *entryFuture) Response() any { return f.out }

// seen returns the entries so far.
func (h *heldRaft) seen() []fsm.Entry {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Clone(h.entries)
}

// release answers one entry.
func (h *heldRaft) release(i int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	close(h.held[i])
}

// queueing runs a proposer over a heldRaft in a bubble, with its one entry in
// flight: a command of edge "first".
func queueing(t *testing.T, cfg ProposerConfig, stamp func() clock.Millis, f func(*testing.T, *Proposer, *heldRaft)) {
	synctest.Test(t, func(t *testing.T) {
		h := newHeldRaft(t)
		p := NewProposer(cfg, 1, h.apply, stamp)
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan struct{})
		p.setAccepting(true)
		go func() {
			defer close(ended)
			p.lead(ctx)
		}()
		first := make(chan error, 1)
		go func() {
			_, err := p.Propose(ctx, session("first"))
			first <- err
		}()
		synctest.Wait()
		if n := len(h.seen()); n != 1 {
			t.Fatalf("%d entries, want the first", n)
		}
		f(t, p, h)
		h.mu.Lock()
		for _, held := range h.held {
			select {
			case <-held:
			default:
				close(held)
			}
		}
		h.mu.Unlock()
		if err := <-first; err != nil {
			t.Errorf("the first: %v", err)
		}
		cancel()
		<-ended
	})
}

func fixedStamp() clock.Millis { return 1 }

func requestsFor(cmds ...fsm.Command) (all []Request) {
	for _, cmd := range cmds {
		all = append(all, Request{Command: cmd})
	}
	return all
}
