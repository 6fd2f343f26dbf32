package callstream

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A namedCaller is a Caller that has only a name.
type namedCaller string

func (c namedCaller) ToProto() *tkcoordv1.Caller { return &tkcoordv1.Caller{Name: string(c)} }
func (c namedCaller) Size() int                  { return len(c) }

func TestCallersAreEncodedOnce(t *testing.T) {
	withLink(t, oneRequest, func(t *testing.T, l *link) {
		calls := []*Call{newCall(""), newCall(""), newCall(""), newCall("")}
		calls[0].Caller, calls[2].Caller, calls[3].Caller = namedCaller("a"), namedCaller("b"), namedCaller("a")
		batch := l.sendTogether(calls...)
		if len(batch.Callers) != 2 || batch.Callers[0].Name != "a" || batch.Callers[1].Name != "b" {
			t.Errorf("the callers are %v, want a and b", batch.Callers)
		}
		for i, want := range []uint32{1, 0, 2, 1} {
			if got := batch.Calls[i].Caller; got != want {
				t.Errorf("call %d has the caller %d, want %d", i, got, want)
			}
		}
	})
}

// Every part of a call that can be large counts against the bounds of a request.
func TestLargeCallCompletesRequest(t *testing.T) {
	const n = 10_000
	long := strings.Repeat("x", n)
	views := make([]*tkcoordv1.HomeView, n/10)
	for name, enlarge := range map[string]func(*Call){
		"keys":           func(c *Call) { c.Keys = 50 },
		"request":        func(c *Call) { c.Message.Request = []byte(long) },
		"caller":         func(c *Call) { c.Caller = namedCaller(long) },
		"policies":       func(c *Call) { c.Message.Policies = []string{long} },
		"pattern":        func(c *Call) { c.Message.Limits = []*tkcoordv1.PartLimits{{Pattern: &long}} },
		"views of homes": func(c *Call) { c.Message.AtHome = views },
		"header": func(c *Call) {
			c.Message.Batch = &tkcoordv1.BatchHeader{SequenceId: []byte("s"), Unacknowledged: make([]uint64, n/10)}
		},
	} {
		withLink(t, Options{MaxRequestsInFlight: 1, MaxKeys: 50}, func(t *testing.T, l *link) {
			large := newCall("")
			enlarge(large)
			batch := l.sendTogether(newCall(""), large, newCall(""))
			if len(batch.Calls) != 2 || !l.pool.IsBacklogged() {
				t.Fatalf("%s: the request has %d calls, want 2 and a backlog", name, len(batch.Calls))
			}
			batch.finish()
			if l.pool.IsBacklogged() {
				t.Errorf("%s: the stream has a backlog after its last call was sent", name)
			}
		})
	}
}

// A header is abbreviated only if it equals the first one with its nonce, and it arrives whole.
func TestHeadersArriveWhole(t *testing.T) {
	withLink(t, oneRequest, func(t *testing.T, l *link) {
		var calls []*Call
		var want []*tkcoordv1.BatchHeader
		add := func(change func(*tkcoordv1.BatchHeader)) {
			h := &tkcoordv1.BatchHeader{SequenceId: []byte("s"), Epochs: []uint64{1}, Number: 9, Nonce: 7, Unacknowledged: []uint64{8}}
			change(h)
			c := newCall("")
			c.Message.Batch = h
			calls, want = append(calls, c), append(want, proto.CloneOf(h))
		}
		add(func(*tkcoordv1.BatchHeader) {})
		add(func(h *tkcoordv1.BatchHeader) { h.SequenceId = []byte("t") })
		add(func(h *tkcoordv1.BatchHeader) { h.Epochs = nil })
		add(func(h *tkcoordv1.BatchHeader) { h.Number++ })
		add(func(h *tkcoordv1.BatchHeader) { h.Nonce++ })
		add(func(h *tkcoordv1.BatchHeader) { h.Unacknowledged = nil })
		calls, want = append(calls, newCall("")), append(want, nil)
		add(func(*tkcoordv1.BatchHeader) {})
		batch := l.sendTogether(calls...)
		for i := range calls {
			if got := batch.Calls[i].Call.Batch; !proto.Equal(got, want[i]) {
				t.Errorf("call %d has the header %v, want %v", i, got, want[i])
			}
		}
		if sent := calls[len(calls)-1].Message.Batch; !proto.Equal(sent, &tkcoordv1.BatchHeader{Nonce: 7}) {
			t.Errorf("the repeated header was sent as %v, want only its nonce", sent)
		}
	})
}

// A request has the calls of many callers. One of them must not get into another's sequence by sending
// a header that looks like an abbreviation.
func TestHeaderWithoutSequenceStaysInvalid(t *testing.T) {
	withLink(t, oneRequest, func(t *testing.T, l *link) {
		victim, forged := newCall(""), newCall("")
		victim.Message.Batch, forged.Message.Batch = &tkcoordv1.BatchHeader{SequenceId: []byte("s")}, new(tkcoordv1.BatchHeader)
		if got := l.sendTogether(victim, forged).Calls[1].Call.Batch; got == nil || len(got.SequenceId) > 0 {
			t.Errorf("the header arrives as %v, want one without a sequence ID", got)
		}
	})
}
