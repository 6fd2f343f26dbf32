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

// A LeadershipLoop runs a leader's work while this node leads.
//
// Raft sends each gain and loss of leadership on Config.NotifyCh. While nobody
// receives from it raft stands still, heartbeats and elections included.
// (LeaderCh does not block raft, but loses changes.) So the channel has a large
// buffer for the time before Run, and Run receives at any time. After Run has
// returned, shut raft down.
type LeadershipLoop struct {
	log     *slog.Logger
	changes chan bool
}

// A leadershipRaft is what is needed of raft to give leadership up.
type leadershipRaft interface {
	State() raft.RaftState
	CurrentTerm() uint64
	// Transfer hands leadership to whoever takes it, as membership.Controller.Transfer does.
	Transfer(ctx context.Context, to raft.ServerID) error
}

// controllerTransfer is raft with another way to hand leadership over than its own.
type controllerTransfer struct {
	*raft.Raft
	members *membership.Controller
}

func (t controllerTransfer) Transfer(ctx context.Context, to raft.ServerID) error {
	return t.members.Transfer(ctx, to)
}

const (
	// bufferedChanges of leadership may happen before Run is called.
	bufferedChanges = 1024
	// leadRetryInterval is when a leader that failed to begin, and could not hand over,
	// tries again.
	leadRetryInterval = time.Second
)

var (
	errLeadershipLost = errors.New("leadership lost")
	errRegained       = errors.New("leadership lost and regained")
)

// NewLeadershipLoop returns a loop that does nothing yet.
func NewLeadershipLoop(log *slog.Logger) *LeadershipLoop {
	return &LeadershipLoop{log: log, changes: make(chan bool, bufferedChanges)}
}

// Configure makes raft announce its leadership here. It must be called before
// raft.NewRaft.
func (l *LeadershipLoop) Configure(c *raft.Config) { c.NotifyCh = l.changes }

// Run calls lead whenever this node begins to lead, until ctx ends. It returns
// ctx's error once lead has returned.
//
// lead's context ends with the leadership. The next call waits until the last
// one has returned. term is raft's term at the time of the call. If leadership
// has just changed again, this node may not lead in it; then another call
// follows.
//
// If lead returns an error while this node leads, leadership is handed to
// another node. If that fails, as in a cluster of one, lead is called again
// after a second. If lead returns nil, it is not called again in this term.
func (l *LeadershipLoop) Run(ctx context.Context, r leadershipRaft, lead func(ctx context.Context, term uint64) error) error {
	var current *leaderLoop // whose lead has not returned
	leads := false          // as far as raft announced
	var retry <-chan time.Time
	stop := ctx.Done()
	for {
		if leads && current == nil && retry == nil {
			current = startLeaderLoop(ctx, r.CurrentTerm(), lead)
		}
		select {
		case <-stop:
			stop, leads = nil, false // lead's context has ended with ctx
		case leads = <-l.changes:
			// NB: gained after gained means that a loss went unseen. Whatever the
			// change is, it ends what went before.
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

// stepDown hands leadership over, unless it has changed hands already.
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

// A leaderLoop is one call of lead. A nil one has not begun and never returns.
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

func (t *leaderLoop) end(regained bool) {
	switch {
	case t == nil:
	case regained:
		t.cancel(fmt.Errorf("term %d: %w", t.term, errRegained))
	default:
		t.cancel(fmt.Errorf("term %d: %w", t.term, errLeadershipLost))
	}
}
