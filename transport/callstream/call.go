package callstream

import (
	"container/list"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/transport"
)

var (
	// ErrNotExecuted means that a call was not sent, or that the receiver has not executed it.
	ErrNotExecuted = errors.New("the receiver has not executed the call")
	// ErrRefused means that the receiver does not serve the sender's region.
	ErrRefused = fmt.Errorf("%w: it has refused the region", ErrNotExecuted)
	// ErrBacklog sheds a call for which the queue has no room, or that has waited there for too long.
	ErrBacklog = fmt.Errorf("%w: too many calls under this policy wait for the parent", transport.ErrOverloaded)
)

// A Caller is the client on whose behalf a call is forwarded. Calls whose Callers are equal share one
// encoding of their caller.
type Caller interface {
	// ToProto returns the message that names the caller.
	ToProto() *tkcoordv1.Caller
	// Size returns the approximate size of that message in bytes.
	Size() int
}

// A Call is one attempt to have the receiver execute a request. Its exported fields must not change
// once it has been passed to Stream.Send, and it must be sent only once.
type Call struct {
	// Message is the request. The stream may replace its field Batch with an abbreviation.
	Message *tkcoordv1.Call
	// Caller is nil for a node's own calls, and for the calls of a region.
	Caller Caller
	// Policy selects the call's queue. The queues take turns, and each request has the calls of one.
	Policy string
	// Keys counts against Options.MaxKeys.
	Keys int
	// MayWait is true if the call may wait for those of other callers; see Options.MaxGather.
	MayWait bool
	// Deadline is when the caller stops waiting.
	Deadline time.Time
	// RoundTrip is the round-trip time to the receiver, or 0 if it is negligible. The receiver gets a
	// shorter timeout by that time, so that the reply arrives before the deadline.
	RoundTrip time.Duration

	stream   *Stream
	queuedAt time.Time
	// done is closed when reply or err is set.
	done  chan struct{}
	reply *tkcoordv1.Reply
	err   error

	// The stream's mutex guards the fields below. place is nil unless the call is in the queue. id and
	// request are set when the call is sent.
	place   *list.Element
	id      uint64
	request *sentRequest
}

func (c *Call) finish(reply *tkcoordv1.Reply, err error) {
	c.reply, c.err = reply, err
	close(c.done)
}

// Done returns a channel that is closed when the call has its result.
func (c *Call) Done() <-chan struct{} { return c.done }

// Result returns the reply of a call that is done. The error wraps transport.ErrOutcomeUnknown if the
// receiver may have executed the call, and otherwise ErrNotExecuted or ErrBacklog.
func (c *Call) Result() (*tkcoordv1.Reply, error) { return c.reply, c.err }

// Withdraw fails a queued call with ErrNotExecuted and returns true. It returns false if the call has been sent or is done.
func (c *Call) Withdraw() bool {
	c.stream.mu.Lock()
	defer c.stream.mu.Unlock()
	return c.stream.withdraw(c)
}

// Await waits for the call's Result. If ctx ends first, Await returns the result of Abandon.
func (c *Call) Await(ctx context.Context) (*tkcoordv1.Reply, error) {
	select {
	case <-c.done:
		return c.Result()
	case <-ctx.Done():
		return c.Abandon(ctx.Err())
	}
}

// ErrNoReply is the error of a call that was sent, and whose caller has stopped waiting for the reply.
var ErrNoReply = fmt.Errorf("%w: no reply has arrived", transport.ErrOutcomeUnknown)

// Abandon ends the wait for a call whose context has ended with the error cause. It withdraws the call if
// that is still possible, and returns ErrNotExecuted. If the call is in flight, Abandon returns ErrNoReply,
// and has the receiver cancel the call. If the call has just finished, Abandon returns its Result.
func (c *Call) Abandon(cause error) (*tkcoordv1.Reply, error) {
	s := c.stream
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.withdraw(c) || s.inFlight[c.id] != c {
		return c.Result()
	}
	if errors.Is(cause, context.Canceled) { // The receiver knows the deadline already.
		s.canceled = append(s.canceled, c.id)
		s.wakeSender()
	}
	return nil, ErrNoReply
}

// minTimeout is the shortest timeout that the receiver is given for a call, unless the caller's own
// deadline is earlier.
const minTimeout = 20 * time.Millisecond

// timeoutAt returns how long the receiver may take over the call if it is sent at now.
func (c *Call) timeoutAt(now time.Time) time.Duration {
	left := c.Deadline.Sub(now)
	// The margin of half a round trip is for a link or a node that has become slower.
	return max(left-c.RoundTrip*3/2, min(left, minTimeout))
}

// isTooLateAt reports whether the call has waited for so long that its reply would arrive after its deadline. If such
// calls were sent, a long queue would delay every call until it is too late.
func (c *Call) isTooLateAt(now time.Time) bool {
	if c.RoundTrip == 0 {
		return false
	}
	return c.Deadline.Sub(now) < c.RoundTrip && now.Sub(c.queuedAt) > c.RoundTrip
}

// maxPartBytes bounds the encoding of a HomeView, and that of a PartLimits without the text of its pattern.
const maxPartBytes = 30

// size returns the approximate size in bytes of those parts of the call that have no small bound.
func (c *Call) size() int {
	m := c.Message
	size := len(m.Request) + binary.MaxVarintLen64*(len(m.Batch.GetUnacknowledged())+len(m.Batch.GetEpochs()))
	for _, p := range m.Policies {
		size += len(p) + 3
	}
	size += maxPartBytes * (len(m.Limits) + len(m.AtHome))
	for _, l := range m.Limits {
		size += len(l.GetPattern())
	}
	if c.Caller != nil {
		size += c.Caller.Size()
	}
	return size
}
