package transport

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/membership"
)

// A LeadershipLoop runs the leader's work whenever this node is the leader.
//
// Raft sends each gain and loss of leadership on raft.Config.NotifyCh, and blocks until the value
// is received, which also stops heartbeats and elections. (LeaderCh does not block Raft, but drops
// changes.) So the channel has a large buffer for the time before Run is called, and Run is always
// ready to receive. Shut Raft down after Run has returned.
type LeadershipLoop struct {
	log     *slog.Logger
	changes chan bool
}

// A leadershipRaft is the part of Raft that a LeadershipLoop needs to give up leadership.
type leadershipRaft interface {
	State() raft.RaftState
	CurrentTerm() uint64
	// Transfer transfers leadership like membership.Controller.Transfer. An empty to means any
	// voter.
	Transfer(ctx context.Context, to raft.ServerID) error
}

// controllerTransfer is a leadershipRaft that transfers leadership through the
// membership.Controller instead of Raft's built-in transfer.
type controllerTransfer struct {
	*raft.Raft
	members *membership.Controller
}

func (t controllerTransfer) Transfer(ctx context.Context, to raft.ServerID) error {
	return t.members.Transfer(ctx, to)
}

const (
	// bufferedChanges is how many leadership changes can occur before Run is called without
	// blocking Raft.
	bufferedChanges = 1024
	// leadRetryInterval is the delay before the leader's work is restarted after it failed, if this
	// node is still the leader.
	leadRetryInterval = time.Second
)

var (
	errLeadershipLost = errors.New("leadership lost")
	errRegained       = errors.New("leadership lost and regained")
)

// NewLeadershipLoop returns a loop that is idle until Configure and Run are called.
func NewLeadershipLoop(log *slog.Logger) *LeadershipLoop {
	return &LeadershipLoop{log: log, changes: make(chan bool, bufferedChanges)}
}

// Configure makes Raft report leadership changes to l. It must be called before raft.NewRaft.
func (l *LeadershipLoop) Configure(c *raft.Config) { c.NotifyCh = l.changes }

// Run calls lead each time this node becomes the leader, until ctx ends. It returns ctx's error
// after the last call of lead has returned.
//
// The context passed to lead is cancelled when the node loses leadership. Calls of lead never
// overlap. term is Raft's current term at the time of the call. If leadership has just changed
// again, this node may not be the leader of that term, and the call is then cancelled.
//
// If lead returns an error while this node is the leader, Run transfers leadership to another node.
// If the transfer fails, as in a single-node cluster, Run calls lead again after a second. If lead
// returns nil, it is not called again in the same term.
func (l *LeadershipLoop) Run(ctx context.Context, r leadershipRaft, lead func(ctx context.Context, term uint64) error) error {
	var current *leaderLoop // the running call of lead, or nil
	leads := false          // the last value that Raft sent
	var retry <-chan time.Time
	stop := ctx.Done()
	for {
		if leads && current == nil && retry == nil && ctx.Err() == nil {
			current = startLeaderLoop(ctx, r.CurrentTerm(), lead)
		}
		select {
		case <-stop:
			stop, leads = nil, false // lead's context is derived from ctx, so it is already cancelled
		case leads = <-l.changes:
			// NB: two gains in a row mean that a loss was missed. So every notification ends the
			// current call of lead.
			current.end(leads)
			retry = nil
			leads = leads && stop != nil
		case err := <-current.done():
			if err != nil && current.ctx.Err() == nil {
				l.stepDown(ctx, r, current.term, err)
				retry = time.After(leadRetryInterval)
			} else if current.ctx.Err() == nil {
				leads = false
			}
			current.end(false)
			current = nil
		case <-retry:
			retry = nil
		}
		if stop == nil && current == nil {
			return context.Cause(ctx)
		}
	}
}

// stepDown transfers leadership to another voter after lead has failed in term, unless leadership
// has already changed.
func (l *LeadershipLoop) stepDown(ctx context.Context, r leadershipRaft, term uint64, why error) {
	l.log.Error("could not lead, handing over", "term", term, "err", why)
	if len(l.changes) > 0 || r.State() != raft.Leader || r.CurrentTerm() != term {
		return
	}
	go func() { // Transfer has timeouts of its own, and also ends with ctx.
		if err := r.Transfer(ctx, ""); err != nil {
			l.log.Warn("leadership not handed over", "term", term, "err", err)
		}
	}()
}

// A leaderLoop is one running call of the lead function. On a nil *leaderLoop, done returns a
// channel that never delivers, and end does nothing.
type leaderLoop struct {
	ctx      context.Context
	cancel   context.CancelCauseFunc
	term     uint64
	returned chan error
}

func startLeaderLoop(ctx context.Context, term uint64, lead func(context.Context, uint64) error) *leaderLoop {
	t := &leaderLoop{term: term, returned: make(chan error, 1)}
	t.ctx, t.cancel = context.WithCancelCause(ctx)
	go func() { t.returned <- lead(t.ctx, term) }()
	return t
}

func (t *leaderLoop) done() <-chan error {
	if t == nil {
		return nil
	}
	return t.returned
}

// end cancels the call of lead without waiting for it. regained selects the cause of the
// cancellation: it is true if this node is the leader again.
func (t *leaderLoop) end(regained bool) {
	switch {
	case t == nil:
	case regained:
		t.cancel(fmt.Errorf("term %d: %w", t.term, errRegained))
	default:
		t.cancel(fmt.Errorf("term %d: %w", t.term, errLeadershipLost))
	}
}
