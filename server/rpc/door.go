package rpc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strconv"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// A door answers calls of the public services: here if this node leads, and
// otherwise by asking the leader. Safe for concurrent use.
type door struct {
	node    *transport.Node
	relay   *relay
	catalog *catalog
	parent  Parent       // nil without one
	hub     *monitor.Hub // is told what edges did
	traces  *tracing     // nil: none
	log     *slog.Logger
	lenient bool // see Config.Lenient
}

// errLeaderless: this node does not lead and knows no leader.
var errLeaderless = fmt.Errorf("%w, and no leader is known", transport.ErrNotLeader)

// An unfounded is errLeaderless at a node that is in no cluster yet. Its text says what
// the node waits for.
type unfounded struct{ error }

func (unfounded) Unwrap() error { return errLeaderless }

// run answers a call. While there is no leader it waits for one, see patience.
// Errors:
//
//   - one that wraps transport.ErrNotLeader or transport.ErrNotProposed: nothing
//     was done.
//   - transport.ErrOutcomeUnknown: the call may still take effect. It is not
//     repeated where that would count twice, see repeatable.
//   - a status, from here or the leader: the call was refused.
func (d *door) run(ctx context.Context, c *call) error {
	if d.parent != nil {
		return d.runInRegion(ctx, c)
	}
	return d.runHere(ctx, c)
}

// runHere is run within this cluster.
func (d *door) runHere(ctx context.Context, c *call) error {
	ctx, cancel, until := patience(ctx)
	defer cancel()
	doubt := false // an earlier try may have taken effect
	for {
		moved := d.node.LeaderChanged() // NB: before the node is asked who leads
		err := d.try(ctx, c, moved)
		if err == nil {
			tell(ctx, c)
		}
		if doubt {
			err = doubted(err)
		}
		if err == nil || !again(c, err) || !pause(ctx, err, moved, until) {
			return err
		}
		doubt = errors.Is(err, transport.ErrOutcomeUnknown)
	}
}

// tell sends IndexHeader and ClockHeader to callers that asked for them.
func tell(ctx context.Context, c *call) {
	if c.index == 0 || metadata.ValueFromIncomingContext(ctx, reason.IndexHeader) == nil {
		return
	}
	// It fails only once the answer is on its way.
	_ = grpc.SetHeader(ctx, metadata.Pairs(
		reason.IndexHeader, strconv.FormatUint(c.index, 10),
		reason.ClockHeader, strconv.FormatInt(int64(c.clock), 10),
	))
}

// try answers a call at the node that leads now. moved is closed when the
// leader changes.
func (d *door) try(ctx context.Context, c *call, moved <-chan struct{}) error {
	if c.needs == policy.Peek && mutant.Active(mutant.LocalRead) {
		return d.readNow(c)
	}
	l, ok := d.node.Leader()
	switch {
	case ok && l.ID == d.node.ID():
		d.answer(ctx, c.patient(), c)
		return c.err
	case ok && l.Address != "" && mutant.Active(mutant.CheckTwice):
		return d.impatient(ctx, l.Address, c, moved)
	case ok && l.Address != "":
		return d.passOn(ctx, l.Address, c, moved)
	}
	if why := d.node.Unfounded(); why != nil {
		return unfounded{why}
	}
	return errLeaderless
}

// passOn has the node with this address answer a call.
func (d *door) passOn(ctx context.Context, address string, c *call, moved <-chan struct{}) error {
	w, err := c.toWire(d.traces.parent(ctx))
	if err != nil {
		return err
	}
	if len(w.Request) > fsm.MaxEntryBytes && c.command != nil && d.catalog.now.Load().require(c) == nil {
		// NB: the leader would refuse most of these, and others would wait meanwhile.
		if _, err := d.translate(c); err != nil {
			return err
		}
	}
	if len(w.Request) > maxPassedOn {
		return fmt.Errorf("request of %d bytes, at most %d are passed on to the leader: %w",
			len(w.Request), maxPassedOn, transport.ErrTooLarge)
	}
	r, err := d.relay.do(ctx, address, w, c.repeatable(), moved)
	if err != nil {
		return err
	}
	return c.replied(r)
}

// impatient asks the leader again when it does not answer at once. It is a mistake,
// see mutant.CheckTwice.
func (d *door) impatient(ctx context.Context, address string, c *call, moved <-chan struct{}) error {
	short, cancel := context.WithTimeout(ctx, 2*soon)
	defer cancel()
	err := d.passOn(short, address, c, moved)
	if errors.Is(err, transport.ErrOutcomeUnknown) && ctx.Err() == nil {
		return d.passOn(ctx, address, c, moved)
	}
	return err
}

// again reports whether a call that failed may be tried again.
func again(c *call, err error) bool {
	if errors.Is(err, transport.ErrOutcomeUnknown) {
		return c.repeatable()
	}
	return errors.Is(err, transport.ErrNotLeader)
}

const (
	// leaderPatience is how long a call without a deadline waits while there is no
	// leader. An election takes about half a second.
	leaderPatience = 2 * time.Second
	// answerPatience is how long it waits in all. That is needed only if the
	// leader has the call and does not answer.
	answerPatience = 4 * time.Second
	// A call with a deadline stops to wait shortly before it, so that the client
	// still gets an answer: a tenth of its time before, and at most answerMargin.
	answerMargin = 100 * time.Millisecond
)

// patience bounds a call: its context ends when there is no more time for an
// answer, until is when there is no more time for a leader to be found.
func patience(ctx context.Context) (limited context.Context, cancel context.CancelFunc, until time.Time) {
	now := time.Now()
	end, ok := ctx.Deadline()
	if !ok {
		limited, cancel = context.WithDeadline(ctx, now.Add(answerPatience))
		return limited, cancel, now.Add(leaderPatience)
	}
	end = end.Add(-min(answerMargin, end.Sub(now)/10))
	limited, cancel = context.WithDeadline(ctx, end)
	return limited, cancel, end
}

const (
	// soon is the pause before a leader that refused is asked again: it has just
	// been elected, or is no longer the leader.
	soon = 10 * time.Millisecond
	// later is the pause before a node without a known leader looks again. A new
	// leader ends the pause, but its address may be known only a little later.
	later = 100 * time.Millisecond
)

// pause waits until trying again makes sense, and reports whether it does.
func pause(ctx context.Context, err error, moved <-chan struct{}, until time.Time) bool {
	wait := soon
	if errors.Is(err, errLeaderless) {
		wait = later
	}
	left := time.Until(until)
	if left <= 0 {
		return false
	}
	t := time.NewTimer(min(wait, left))
	defer t.Stop()
	select {
	case <-ctx.Done():
		return false
	case <-moved:
	case <-t.C:
	}
	return time.Now().Before(until)
}
