package trafficlog

import (
	"cmp"
	"container/heap"
	"errors"
	"io"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
)

// DefaultBufferSize is a value for SortOptions.BufferSize that holds about 250,000 requests.
const DefaultBufferSize = 64 << 20

// ErrLate means that a request is too far out of order to be sorted into its place, and is skipped.
// Reading can continue after it.
var ErrLate = errors.New("a request is too far out of order")

// SortOptions configures a Sorter.
type SortOptions struct {
	// BufferSize is roughly how many bytes of requests the sorter holds back, in case that an earlier
	// request follows them.
	BufferSize int
	// Spread moves the requests of one second evenly over that second, if the log gives their times in
	// whole seconds. Otherwise they all arrive in its first millisecond, which would exceed the burst
	// of a limit that the real traffic has never reached.
	Spread bool
}

// A Sorter merges logs, and returns their requests in the order of their times. Requests with equal
// times keep the order in which they were read. It is not safe for concurrent use.
//
// Logs are rarely sorted. Each process and thread has its own buffer, and Envoy logs the time at which
// a request began when the request ends.
type Sorter struct {
	options SortOptions
	readers []*Reader
	logs    []openLog // those that have not ended

	// waiting holds the requests that are held back, by their Unix second. seconds has its keys, and
	// size is the sum of the requests' sizes.
	waiting map[int64][]*Request
	seconds secondHeap
	size    int
	// ready has the rest of the second that is being returned, which is current.
	ready   []*Request
	current int64
}

// An openLog is a log with the time of its latest request.
type openLog struct {
	*Reader
	position clock.Millis
}

// NewSorter returns a sorter of the given logs.
func NewSorter(logs []*Reader, o SortOptions) *Sorter {
	s := &Sorter{options: o, readers: logs, waiting: make(map[int64][]*Request)}
	for _, r := range logs {
		s.logs = append(s.logs, openLog{Reader: r})
	}
	return s
}

// Next returns the next request, or an error of Reader.Next, or ErrLate. The times never fall back to
// an earlier second. Within a second they do only if that second overflows the buffer. A line with the
// Op Dropped has no time, and is returned as soon as it is read.
func (s *Sorter) Next() (*Request, error) {
	for len(s.ready) == 0 {
		switch {
		case len(s.logs) > 0 && s.size <= s.options.BufferSize:
			if req, err := s.read(); req != nil || err != nil {
				return req, err
			}
		case len(s.seconds) > 0:
			s.releaseSecond()
		default:
			return nil, io.EOF
		}
	}
	req := s.ready[0]
	s.ready[0], s.ready = nil, s.ready[1:]
	return req, nil
}

// HasReadRequests reports whether any log has had a request so far, even one that is still held back.
func (s *Sorter) HasReadRequests() bool {
	return slices.ContainsFunc(s.readers, func(r *Reader) bool { return r.summary.Requests > 0 })
}

// Summaries returns the summary of each log. Call it after Next has returned io.EOF.
func (s *Sorter) Summaries() (all []Summary) {
	for _, r := range s.readers {
		all = append(all, r.summary)
	}
	return all
}

// read reads one line from the log that is furthest behind. It returns a request only if that request
// is not held back.
func (s *Sorter) read() (*Request, error) {
	behind := 0
	for i := range s.logs {
		if s.logs[i].position < s.logs[behind].position {
			behind = i
		}
	}
	req, err := s.logs[behind].Next()
	if errors.Is(err, io.EOF) {
		s.logs = slices.Delete(s.logs, behind, behind+1)
		return nil, nil
	}
	if err != nil || req.Op == Dropped {
		return req, err
	}
	s.logs[behind].position = req.At
	second := int64(req.At / 1000)
	if second < s.current {
		return nil, ErrLate
	}
	others := s.waiting[second]
	if others == nil {
		heap.Push(&s.seconds, second)
	}
	s.waiting[second], s.size = append(others, req), s.size+req.size()
	return nil, nil
}

// releaseSecond moves the requests of the earliest second to s.ready.
func (s *Sorter) releaseSecond() {
	s.current = heap.Pop(&s.seconds).(int64)
	s.ready = s.waiting[s.current]
	delete(s.waiting, s.current)
	// Some encoders leave out a fraction that is zero, so one precise time shows that all are precise.
	isPrecise := slices.ContainsFunc(s.ready, func(r *Request) bool { return !r.WholeSecond })
	for i, req := range s.ready {
		s.size -= req.size()
		req.WholeSecond = !isPrecise
		if s.options.Spread && !isPrecise {
			req.At += clock.Millis(i * 1000 / len(s.ready))
		}
	}
	slices.SortStableFunc(s.ready, func(a, b *Request) int { return cmp.Compare(a.At, b.At) })
}

// A secondHeap is a min-heap of Unix seconds.
type secondHeap []int64

func (h secondHeap) Len() int           { return len(h) }
func (h secondHeap) Less(i, j int) bool { return h[i] < h[j] }
func (h secondHeap) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *secondHeap) Push(x any)        { *h = append(*h, x.(int64)) }

func (h *secondHeap) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}
