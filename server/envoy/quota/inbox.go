package quota

import (
	"errors"
	"sync"

	"github.com/tkcoord/tkcoord/api/envoyv1"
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

// A stream ends if a usage report arrives while the queued reports take more than about maxInbox
// bytes of memory. usageBytes is the estimated overhead of each report and of each bucket in it.
const (
	maxInbox   = 128 << 20
	usageBytes = 512
)

var errInboxFull = errors.New("usage reports arrive faster than this node can handle them")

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

// put queues the result of one call of Recv, and reports whether the stream is still open.
func (in *inbox) put(m message, err error) (open bool) {
	bytes := proto.Size(m.UsageReports) + usageBytes*(1+len(m.GetBucketQuotaUsages()))
	in.mu.Lock()
	defer in.mu.Unlock()
	in.err = err
	if in.bytes > maxInbox {
		in.err = errInboxFull
	}
	in.messages, in.bytes = append(in.messages, m), in.bytes+bytes
	return in.err == nil
}

// take removes and returns all queued reports. err is not nil if the stream has ended.
func (in *inbox) take() (all []message, err error) {
	in.mu.Lock()
	defer in.mu.Unlock()
	all, in.messages, in.bytes = in.messages, nil, 0
	return all, in.err
}
