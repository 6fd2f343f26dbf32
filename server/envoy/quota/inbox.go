package quota

import (
	"errors"
	"sync"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"google.golang.org/protobuf/proto"
)

// An inbox queues the usage reports of a stream that have not been handled yet.
//
// NB: the inbox reads and timestamps each report as soon as it arrives, however busy the stream's
// goroutine is. A report that waited unread would appear newer than an assignment that was sent in
// the meantime, which would violate assumption E3 in docs/guarantees.md.
type inbox struct {
	// filled signals that there is something to take. It has a buffer of one.
	filled chan struct{}
	// The memory of the queued reports is charged to owner in pool.
	pool  *capacity.Pool
	owner bound.Owner

	// mu guards the fields below.
	mu       sync.Mutex
	messages []message
	// bytes is the estimated memory that messages takes.
	bytes int
	// err is the reason why the stream ended, or nil while it is open.
	err error
}

// A message is a usage report with its time of arrival.
type message struct {
	*envoyv1.UsageReports
	arrived instant
}

// usageBytes is the estimated memory overhead of each report and of each bucket in it.
const usageBytes = 512

var errInboxClosed = errors.New("the stream has ended")

// receive adds the usage reports from conn to the inbox until the stream ends.
func (in *inbox) receive(conn Conn, now func() instant) {
	for open := true; open; {
		m, err := conn.Recv()
		open = in.put(message{m, now()}, err)
		select {
		case in.filled <- struct{}{}:
		default:
		}
	}
}

// put queues the result of one call of Recv, and reports whether the stream is still open. It ends the
// stream if the owner has no room for the report.
func (in *inbox) put(m message, err error) (open bool) {
	bytes := proto.Size(m.UsageReports) + usageBytes*(1+len(m.GetBucketQuotaUsages()))
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.err == nil {
		in.err = err
	}
	if in.err == nil {
		in.err = in.pool.Acquire(in.owner, bytes)
	}
	if in.err == nil {
		in.messages, in.bytes = append(in.messages, m), in.bytes+bytes
	}
	return in.err == nil
}

// take removes and returns all queued reports. The caller must release bytes to the pool when it has
// handled them. err is not nil if the stream has ended.
func (in *inbox) take() (all []message, bytes int, err error) {
	in.mu.Lock()
	defer in.mu.Unlock()
	all, bytes = in.messages, in.bytes
	in.messages, in.bytes = nil, 0
	return all, bytes, in.err
}

// close drops the queued reports and refuses further ones.
func (in *inbox) close() {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.pool.Release(in.owner, in.bytes)
	in.messages, in.bytes, in.err = nil, 0, errInboxClosed
}
