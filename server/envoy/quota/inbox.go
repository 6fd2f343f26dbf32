package quota

import (
	"errors"
	"sync"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"google.golang.org/protobuf/proto"
)

// An inbox has the reports of a stream that are not handled yet. NB: it reads them as they come, however busy the stream is.
// Reports that waited unread would seem newer than an assignment that was sent meanwhile, see E3 in docs/guarantees.md.
type inbox struct {
	filled chan struct{} // has room for one

	mu       sync.Mutex // guards the rest
	messages []message
	bytes    int
	err      error // why no more will come
}

type message struct {
	*envoyv1.UsageReports
	arrived instant
}

// If another report comes when those in an inbox take so much memory, about, the stream ends.
const (
	maxInbox   = 128 << 20
	usageBytes = 512
)

var errInboxFull = errors.New("reports come faster than this node can handle them")

// receive fills the inbox until the stream ends.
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

func (in *inbox) take() (all []message, err error) {
	in.mu.Lock()
	defer in.mu.Unlock()
	all, in.messages, in.bytes = in.messages, nil, 0
	return all, in.err
}
