package service

import (
	"context"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/transport"
)

const (
	// maxOpenScans bounds the scans of one lane that have begun. Each keeps a view, whose pages the state machine must
	// copy before it changes them.
	maxOpenScans = 4
	// A scan runs for scanSlice, and then pauses for scanPause before the next scan of its lane gets its turn. The pause
	// lets the Go runtime poll the network, which it otherwise does only every 10 ms while all processors are busy.
	scanSlice = 2 * time.Millisecond
	scanPause = time.Millisecond
)

// A scanner runs every read of a caller that walks a whole table, such as a preview or a list of keys. A scan reads a frozen
// view, so it holds no lock that the log needs, and it ends soon after its caller has left.
//
// There are two lanes, which share nothing that a scan waits for. One is for the previews that a change of policies
// depends on, and the other is for all other reads. A read even suspends itself while a change is being previewed, so
// that it does not compete for the processor. A scanner is safe for concurrent use.
type scanner struct {
	node *transport.Node
	// calls bounds the calls in the lane reads, including those that wait or have been forwarded to the leader.
	calls          *capacity.Pool
	reads, changes *scanLane
	// memory has maxOpenScans tokens, of which each running read takes one or more; see awaitMemory.
	memory *semaphore.Weighted
}

func newScanner(node *transport.Node, calls *capacity.Pool) *scanner {
	changes := newScanLane(nil)
	return &scanner{node: node, calls: calls, reads: newScanLane(changes), changes: changes, memory: semaphore.NewWeighted(maxOpenScans)}
}

// admit moves the call of ctx from the admission gate, where it would hold up other calls, to the bound of a lane. The
// caller must call release when the call ends. The error is a status.
func (s *scanner) admit(ctx context.Context, lane *scanLane) (release func(), err error) {
	release = func() {} // Only callers that may change policies use the lane changes, and no others may keep them out of it.
	if lane == s.reads {
		release, err = incoming.Occupy(ctx, s.calls)
	}
	admission.Yield(ctx)
	return release, err
}

// scan calls read with a view of this node's replica, which read must not retain. The call must have been admitted. If
// ctx ends, scan abandons read and returns the error of ctx.
func (s *scanner) scan(ctx context.Context, lane *scanLane, read func(*fsm.View) error) error {
	return lane.withOpenScan(ctx, func() error {
		if lane == s.reads { // The previews of operators do not wait.
			release, err := s.awaitMemory(ctx)
			if err != nil {
				return err
			}
			defer release()
		}
		return lane.takeTurns(ctx, func(checkpoint func() error) error {
			view := s.node.CurrentView()
			defer s.node.Replica().Release(view)
			return view.Scan(checkpoint, func() error { return read(view) })
		})
	})
}

// awaitMemory waits until the node has the memory for another read, or ctx ends. The caller must call release when the read ends.
// Besides its view, a read may need an index that grows with the state, so the fuller the state is, the fewer reads run at once.
func (s *scanner) awaitMemory(ctx context.Context) (release func(), err error) {
	used, maxSize := s.node.Replica().StateBytes()
	weight := min(1+2*maxOpenScans*used/max(1, maxSize), maxOpenScans)
	if err := s.memory.Acquire(ctx, weight); err != nil {
		return nil, err
	}
	if err := s.node.Replica().AwaitRoomForView(ctx); err != nil {
		s.memory.Release(weight)
		return nil, err
	}
	return func() { s.memory.Release(weight) }, nil
}

// scanLinearizably is like scanner.scan, but the view includes every command that was acknowledged before the call. It fails
// with transport.ErrNotLeader on a follower.
func scanLinearizably[R any](ctx context.Context, s *scanner, lane *scanLane, read func(*fsm.View) (R, error)) (res R, err error) {
	if err := s.node.ReadBarrier(ctx); err != nil {
		return res, err
	}
	err = s.scan(ctx, lane, func(v *fsm.View) (err error) {
		res, err = read(v)
		return err
	})
	return res, err
}

// A scanLane divides one processor among callers. Each caller has one open scan at a time, and its further scans wait
// behind that one. Callers open their scans in the order of arrival, and the open scans take turns in short slices, so
// that a long scan does not hold up a short one.
type scanLane struct {
	// open has a token for each open scan, and turn has one for the scan that is running.
	open, turn *semaphore.Weighted
	// yieldsTo is a lane with a higher priority, or nil. After each slice, a scan waits until that lane is idle.
	yieldsTo *scanLane

	// mu guards the following fields.
	mu sync.Mutex
	// callers has an entry for each caller with a scan that is open or waiting.
	callers map[string]*callerScans
	// idle is closed while callers is empty.
	idle chan struct{}
}

// callerScans are the scans of one caller in one lane.
type callerScans struct {
	count int
	// first has a token for the one scan that may be open.
	first *semaphore.Weighted
}

func newScanLane(yieldsTo *scanLane) *scanLane {
	l := &scanLane{
		open: semaphore.NewWeighted(maxOpenScans), turn: semaphore.NewWeighted(1), yieldsTo: yieldsTo,
		callers: make(map[string]*callerScans), idle: make(chan struct{}),
	}
	close(l.idle)
	return l
}

// withOpenScan calls f as an open scan of the caller in ctx, unless ctx ends first.
func (l *scanLane) withOpenScan(ctx context.Context, f func() error) error {
	name := incoming.FromContext(ctx).Caller.GateName()
	caller := l.addScan(name)
	defer l.removeScan(name)
	for _, s := range [...]*semaphore.Weighted{caller.first, l.open} {
		if err := s.Acquire(ctx, 1); err != nil {
			return err
		}
		defer s.Release(1)
	}
	return f()
}

func (l *scanLane) addScan(name string) *callerScans {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.callers) == 0 {
		l.idle = make(chan struct{})
	}
	if l.callers[name] == nil {
		l.callers[name] = &callerScans{first: semaphore.NewWeighted(1)}
	}
	l.callers[name].count++
	return l.callers[name]
}

func (l *scanLane) removeScan(name string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.callers[name].count--
	if l.callers[name].count == 0 {
		delete(l.callers, name)
	}
	if len(l.callers) == 0 {
		close(l.idle)
	}
}

// awaitIdle waits until the lane has no scans, or ctx ends. l may be nil.
func (l *scanLane) awaitIdle(ctx context.Context) {
	if l == nil {
		return
	}
	l.mu.Lock()
	idle := l.idle
	l.mu.Unlock()
	select {
	case <-idle:
	case <-ctx.Done():
	}
}

// takeTurns calls scan, which must be open, once it has its first turn. scan must call checkpoint often, and must return as soon as
// checkpoint returns an error, which is that of ctx.
func (l *scanLane) takeTurns(ctx context.Context, scan func(checkpoint func() error) error) error {
	// turnErr is nil while the scan has the turn.
	turnErr := l.turn.Acquire(ctx, 1)
	if turnErr != nil {
		return turnErr
	}
	defer func() {
		if turnErr == nil {
			l.turn.Release(1)
		}
	}()
	sliceStart := time.Now()
	return scan(func() error {
		if time.Since(sliceStart) >= scanSlice {
			time.Sleep(scanPause)
			l.turn.Release(1)
			l.yieldsTo.awaitIdle(ctx)
			turnErr = l.turn.Acquire(ctx, 1)
			sliceStart = time.Now()
		}
		return ctx.Err()
	})
}
