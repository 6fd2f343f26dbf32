package callstream

import (
	"math/rand/v2"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
)

// A requestBuilder collects calls into a request.
type requestBuilder struct {
	req *tkcoordv1.ForwardRequest
	// calls has the elements of req.Calls, which share one allocation.
	calls       []tkcoordv1.ForwardedCall
	keys, bytes int
	// callers has the position of each caller in req.Callers, counted from 1.
	callers map[Caller]uint32
	// headers holds the first header with each nonce.
	headers map[uint64]*tkcoordv1.BatchHeader
}

// newRequestBuilder returns a builder for at most maxCalls calls under a policy.
func newRequestBuilder(policy string, maxCalls int) *requestBuilder {
	return &requestBuilder{
		req:     &tkcoordv1.ForwardRequest{Policy: policy, Calls: make([]*tkcoordv1.ForwardedCall, 0, maxCalls)},
		calls:   make([]tkcoordv1.ForwardedCall, maxCalls),
		callers: make(map[Caller]uint32), headers: make(map[uint64]*tkcoordv1.BatchHeader),
	}
}

func (b *requestBuilder) isComplete(opts *Options) bool {
	hasAllKeys := opts.MaxKeys > 0 && b.keys >= opts.MaxKeys
	return hasAllKeys || len(b.req.Calls) >= opts.MaxCalls || b.bytes >= opts.MaxBytes
}

// add appends a call that is sent at now.
func (b *requestBuilder) add(c *Call, now time.Time) {
	c.Message.Batch = b.abbreviate(c.Message.Batch)
	w := &b.calls[len(b.req.Calls)]
	w.Id, w.Call, w.Caller, w.TimeoutMs = c.id, c.Message, b.positionOf(c.Caller), c.timeoutAt(now).Milliseconds()
	b.req.Calls = append(b.req.Calls, w)
	b.keys += c.Keys
	b.bytes += c.size()
}

// positionOf returns the value of ForwardedCall.caller for a caller, whom it adds to the request if necessary.
func (b *requestBuilder) positionOf(caller Caller) uint32 {
	if caller == nil {
		return 0
	}
	if b.callers[caller] == 0 {
		b.req.Callers = append(b.req.Callers, caller.ToProto())
		b.callers[caller] = uint32(len(b.req.Callers))
	}
	return b.callers[caller]
}

// abbreviate returns a header with only a nonce if an earlier call of the request has the header h,
// and otherwise h, which may be nil. A full header can be several times as large as its check.
func (b *requestBuilder) abbreviate(h *tkcoordv1.BatchHeader) *tkcoordv1.BatchHeader {
	switch first := b.headers[h.GetNonce()]; {
	case h == nil:
	case len(h.SequenceId) == 0:
		// NB: The header is invalid, and must stay so. With its own nonce, the receiver could take it for an
		// abbreviation, and execute the call in the sequence of another caller.
		return &tkcoordv1.BatchHeader{Nonce: rand.Uint64()}
	case first == nil:
		b.headers[h.Nonce] = h
	case isSameBatch(first, h):
		return &tkcoordv1.BatchHeader{Nonce: h.Nonce}
	}
	return h
}

// isSameBatch reports whether two headers with the same nonce are equal.
func isSameBatch(a, b *tkcoordv1.BatchHeader) bool {
	isSameNumber := a.Number == b.Number && slices.Equal(a.SequenceId, b.SequenceId)
	return isSameNumber && slices.Equal(a.Epochs, b.Epochs) && slices.Equal(a.Unacknowledged, b.Unacknowledged)
}

// expandHeaders is the reverse of requestBuilder.abbreviate. It completes each batch header without a
// sequence ID from the first header in calls that has the same nonce.
func expandHeaders(calls []*tkcoordv1.ForwardedCall) {
	firsts := make(map[uint64]*tkcoordv1.BatchHeader)
	for _, w := range calls {
		h := w.Call.GetBatch()
		switch first := firsts[h.GetNonce()]; {
		case h == nil:
		case first == nil:
			firsts[h.Nonce] = h
		case len(h.SequenceId) == 0 && len(first.Unacknowledged) <= fsm.MaxUnacknowledged:
			h.SequenceId, h.Epochs, h.Number, h.Unacknowledged = first.SequenceId, first.Epochs, first.Number, first.Unacknowledged
		}
	}
}
