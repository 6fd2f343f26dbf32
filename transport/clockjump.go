package transport

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// A clock step cannot be undone, so the leader follows the voters' wall clocks only as far as the
// monotonic clocks confirm. For that, each process keeps a reference time: a time that once agreed
// with the wall clocks, and has since advanced by the process's monotonic clock.
//
//   - The leader uses the latest reference time among the voters. A voter that was suspended has an
//     earlier one, because its monotonic clock stood still.
//   - A process that starts takes the reference time from the leader, so the reference time
//     survives elections and rolling restarts.
//   - If no voter has a reference time, the whole cluster was down, and only the wall clocks can
//     tell for how long. The leader then follows them by up to MaxDowntime, unless AlarmClockJump
//     is already raised for a jump during an earlier run.
//   - A lone voter always follows its wall clock by up to MaxDowntime. It cannot tell whether the
//     clock was wrong at its start or is wrong now, and it must recover without an operator.
//
// docs/decisions/cluster-clock.md gives the reasons.

const (
	// MaxClockJump is how far the voters' median wall clock may be ahead of the reference time
	// before the leader stops following it and raises AlarmClockJump.
	MaxClockJump clock.Millis = 30 * 60_000
	// MaxDowntime is how far the wall clocks may be ahead of the cluster clock at the start of a cluster, or
	// at a lone voter, before the leader raises AlarmClockJump instead of following them.
	MaxDowntime clock.Millis = 7 * 24 * 3_600_000
	// referenceCorrection is how many ms per second a reference time moves towards the cluster
	// clock. Steps therefore add up: the leader follows about MaxClockJump of them per day.
	referenceCorrection clock.Millis = 20
	// clockTolerance is how far two measurements of the same wall clocks, or the reference times of
	// two voters, may differ and still count as equal.
	clockTolerance clock.Millis = 60_000
)

// ErrClockNotAccepted means that AcceptClock has left the cluster clock unchanged.
var ErrClockNotAccepted = errors.New("the cluster clock was not changed")

// A referenceTime was now when the monotonic clock showed at. The zero value means that the process
// has no reference time.
type referenceTime struct {
	now clock.Millis
	at  clock.Nanos
}

// advance returns the reference time at the monotonic reading at, or 0 if there is none. cluster is
// the cluster clock at that reading.
func (r *referenceTime) advance(cluster clock.Millis, at clock.Nanos) clock.Millis {
	if r.now == 0 {
		return 0
	}
	seconds := clock.Millis(max(0, at-r.at) / clock.Nanos(time.Second))
	r.now, r.at = r.now+seconds*1000, r.at+clock.Nanos(seconds)*clock.Nanos(time.Second)
	rest := clock.Millis(max(0, at-r.at) / clock.NanosPerMilli)
	behind := cluster - (r.now + rest)
	if behind > MaxClockJump+clockTolerance {
		// No leader steps this far by itself. Either an operator has accepted the time, or this
		// process was suspended.
		r.now += behind
	} else {
		r.now += max(-seconds*referenceCorrection, min(seconds*referenceCorrection, behind))
	}
	return r.now + rest
}

// reference returns this process's reference time, or 0 if it has none.
func (c *ClusterClock) reference() clock.Millis {
	c.mu.Lock()
	defer c.mu.Unlock()
	at := c.clocks.Monotonic()
	return c.ref.advance(c.source.At(at), at)
}

// raiseReference sets this process's reference time to now, unless it is already later.
func (c *ClusterClock) raiseReference(now clock.Millis) {
	c.mu.Lock()
	defer c.mu.Unlock()
	at := c.clocks.Monotonic()
	if now > c.ref.advance(c.source.At(at), at) {
		c.ref = referenceTime{now, at}
	}
}

// limitLag returns how much of lag, the cluster clock's lag behind the voters' median wall clock,
// the leader may correct. jumped is true if the wall clocks must not be followed. hadJumped says
// whether AlarmClockJump was raised while the cluster was running.
func (c *ClusterClock) limitLag(lag clock.Millis, hadJumped, isLoneVoter bool) (_ clock.Millis, jumped bool) {
	now, reference := c.Now(), c.reference()
	switch {
	case reference == 0 && max(lag, -lag) <= MaxClockJump:
		c.raiseReference(now + max(0, lag))
	case isLoneVoter:
		jumped = lag > MaxDowntime
	case reference == 0:
		jumped = lag > MaxDowntime || (hadJumped && lag > 0)
	default:
		jumped = lag > stepThreshold && now+lag > reference+MaxClockJump
	}
	if jumped {
		// The cluster clock still has to make up for the time during which there was no leader.
		return max(0, reference-now), true
	}
	return lag, false
}

// measureLag returns the lag that the leader should correct, and raises or clears AlarmClockJump.
// It returns false unless a majority of the voters responded.
func (n *Node) measureLag(ctx context.Context) (clock.Millis, bool) {
	lag, ok := n.medianLag(ctx)
	if !ok {
		return 0, false
	}
	n.lag.Store(int64(lag))
	for _, voter := range n.lastVoterStats() {
		n.clock.raiseReference(voter.Reference)
	}
	hadJumped := slices.ContainsFunc(n.replica.Notice().Alarms, func(a fsm.RaisedAlarm) bool {
		return a.Kind == AlarmClockJump && !strings.HasPrefix(a.Detail, longDowntimeText)
	})
	allowed, jumped := n.clock.limitLag(lag, hadJumped, n.IsLoneVoter())
	n.updateClockJumpAlarm(ctx, jumped, lag)
	return allowed, true
}

// longDowntimeText begins the detail of an AlarmClockJump that a start has raised. The clocks may be right or wrong then, and any
// lag up to MaxDowntime is still plausible.
const longDowntimeText = "the wall clock shows "

// describeClockJump says why the cluster clock does not follow wall clocks that are lag ahead of it, and what to do.
func (n *Node) describeClockJump(lag clock.Millis) string {
	now := n.clock.Now()
	if isAfterStart := n.clock.reference() == 0; isAfterStart && lag > MaxDowntime {
		const day = 24 * 3_600_000
		return longDowntimeText + fmt.Sprintf("%s, which is %d days after the cluster last ran, so the cluster clock continues from %s. "+
			"If the wall clock is wrong, correct it. If the cluster was really down for that long, run: tkcoord operator accept-clock",
			formatInstant(now+lag), lag/day, formatInstant(now))
	}
	return fmt.Sprintf("the voters' wall clocks have jumped to %s, and the cluster clock does not follow them. "+
		"If they are wrong, correct them. If they are right, run: tkcoord operator accept-clock", formatInstant(now+lag))
}

// updateClockJumpAlarm raises AlarmClockJump if jumped is true, and clears the alarm otherwise.
func (n *Node) updateClockJumpAlarm(ctx context.Context, jumped bool, lag clock.Millis) {
	a := fsm.Alarm{Kind: AlarmClockJump, Clear: !jumped}
	if jumped {
		a.Detail = n.describeClockJump(lag)
	}
	// A node that starts with the alarm raised says so too.
	if wasLogged := n.hasLoggedClockJump.Swap(jumped); jumped && !wasLogged {
		n.log.Error("wall clocks have jumped ahead", "detail", a.Detail, "ahead_ms", int64(lag))
	}
	if jumped == n.hasAlarm(AlarmClockJump, "") {
		return
	}
	if !jumped {
		n.log.Info("cluster clock follows the wall clocks again")
	}
	if _, err := n.Propose(ctx, a); err != nil && ctx.Err() == nil {
		n.log.Warn("alarm not recorded", "err", err)
	}
}

// inheritReference requests the leader's reference time until this process has one or ctx ends.
func (n *Node) inheritReference(ctx context.Context) error {
	for ctx.Err() == nil && n.clock.reference() == 0 {
		changed := n.LeaderChanged()
		if l, ok := n.Leader(); ok && l.ID != n.cfg.ID && l.Address != "" {
			request, cancel := context.WithTimeout(ctx, peerTimeout)
			stats, _ := n.peers.Stats(request, l.Address) // After an error, stats has no reference time.
			cancel()
			n.clock.raiseReference(stats.Reference)
		}
		select {
		case <-ctx.Done():
		case <-changed:
		case <-time.After(catchUpRetryInterval):
		}
	}
	return nil
}

// AcceptClock steps the cluster clock to the voters' median wall clock while AlarmClockJump is
// raised, and writes an audit record with the note by. confirmedLag is the size of the step that the
// operator has agreed to. AcceptClock returns the cluster clock before and after the step.
//
// It fails with ErrNotLeader on a follower, and with ErrClockNotAccepted if the alarm is not raised
// or the lag differs from confirmedLag by more than a minute. A repeated call therefore does not
// step the clock again.
func (n *Node) AcceptClock(ctx context.Context, confirmedLag clock.Millis, by fsm.AuditNote) (from, to clock.Millis, err error) {
	if !n.clock.lockSteering(ctx) {
		return 0, 0, ctx.Err()
	}
	defer n.clock.unlockSteering()
	if !n.leading.Load() {
		return 0, 0, ErrNotLeader
	}
	lag, ok := n.medianLag(ctx)
	switch {
	case !ok:
		return 0, 0, fmt.Errorf("%w: no majority of the voters has reported its wall clock", ErrClockNotAccepted)
	case lag <= stepThreshold || !n.hasAlarm(AlarmClockJump, ""):
		return 0, 0, fmt.Errorf("%w: no jump of the wall clocks is waiting to be accepted", ErrClockNotAccepted)
	case confirmedLag < lag-clockTolerance || confirmedLag > lag+clockTolerance:
		return 0, 0, fmt.Errorf("%w: the wall clocks have changed again, and now show %s",
			ErrClockNotAccepted, formatInstant(n.clock.Now()+lag))
	}
	from = n.clock.Now()
	to = from + lag
	by.Before, by.After = formatInstant(from), formatInstant(to)
	applied, err := n.Propose(ctx, &fsm.Audited{Command: fsm.Step{To: to}, Note: by})
	if err := errors.Join(err, applied.Err); err != nil {
		return 0, 0, fmt.Errorf("step the cluster clock: %w", err)
	}
	n.log.Warn("cluster clock steps forward", "from", int64(from), "to", int64(to), "accepted_by", by.Who)
	n.clock.raiseReference(to)
	n.lag.Store(0)
	n.updateClockJumpAlarm(ctx, false, 0)
	return from, to, nil
}

// AdvanceClock steps the clock of a lone voter forward by the given ms for a test, and returns the cluster clock afterwards. It calls
// moveWall, which must move Clocks.Wall forward by as much, before the clock is steered again. No denial stays cached.
func (n *Node) AdvanceClock(ctx context.Context, by clock.Millis, moveWall func()) (clock.Millis, error) {
	if !n.clock.lockSteering(ctx) {
		return 0, ctx.Err()
	}
	defer n.clock.unlockSteering()
	if by == 0 {
		return n.clock.Now(), nil
	}
	to := n.clock.Now() + by
	applied, err := n.Propose(ctx, fsm.Step{To: to})
	if err := errors.Join(err, applied.Err); err != nil {
		return 0, fmt.Errorf("step the cluster clock: %w", err)
	}
	moveWall()
	n.clock.raiseReference(to)
	n.replica.KeyChanges().AddLoss()
	return n.clock.Now(), nil
}

func formatInstant(at clock.Millis) string {
	return time.UnixMilli(int64(at)).UTC().Format(time.RFC3339)
}
