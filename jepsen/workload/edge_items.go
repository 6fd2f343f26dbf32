package workload

import (
	"context"
	"fmt"
	"sync"
	"time"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// checkStrictly makes strict checks until ctx ends. ItemRecorder records them.
func (r *program) checkStrictly(ctx context.Context, l *edge.Limiter) {
	t := time.NewTicker(200 * time.Millisecond)
	defer t.Stop()
	for i := 0; ; i++ {
		select {
		case <-ctx.Done():
			return
		case <-t.C:
			l.Allow(ctx, keyName(i%r.Edge.Keys), 1)
		}
	}
}

// loseEvery makes ItemRecorder lose the response to one check in each such period, so that every run
// has retries of items that were executed.
const loseEvery = time.Second

// errResponseLost ends a stream without making the edge leave its node.
var errResponseLost = wire.Error(codes.Unavailable, "the response was lost on purpose", reason.Reconnect, nil)

// ItemRecorder records the strict checks and debits that an edge sends on its Decide streams. All
// attempts of an item together are one operation, whose outcome is unknown if there was no decision.
func ItemRecorder(w *history.Writer) grpc.StreamClientInterceptor {
	items := &edgeItems{record: w, lostAt: w.Now(), open: make(map[itemID]*openItem), decided: make(map[itemID]bool)}
	return func(
		ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		if method != tkcoordv1.Edge_Decide_FullMethodName {
			return open(ctx, desc, conn, method, opts...)
		}
		// With the header, the log decides every item, and no node answers from its cache of denials.
		stream, err := open(metadata.AppendToOutgoingContext(ctx, reason.IndexHeader, "1"), desc, conn, method, opts...)
		if err != nil {
			return nil, err
		}
		return &recordedStream{ClientStream: stream, items: items, target: conn.Target()}, nil
	}
}

// edgeItems holds the state of the items of one edge.
type edgeItems struct {
	record *history.Writer
	mu     sync.Mutex // guards the rest
	lanes  int
	lostAt history.Time // lostAt is when an item was last chosen to lose its response.
	open   map[itemID]*openItem
	// decided has the items whose decision was recorded. The edge sends such an item again if it gives up
	// the stream just as the response arrives, for example after a pause.
	decided map[itemID]bool
}

// An itemID identifies an item by the nonce of its batch and its position.
type itemID struct {
	nonce    uint64
	position uint32
}

// String returns the idempotency key that the item has in the history.
func (id itemID) String() string { return fmt.Sprintf("%x/%d", id.nonce, id.position) }

type openItem struct {
	op       int64
	attempts int
	// loses is true if the response to the first attempt is to be lost.
	loses bool
}

// A recordedStream is a Decide stream whose messages are recorded.
type recordedStream struct {
	grpc.ClientStream
	items  *edgeItems
	target string
}

// SendMsg implements grpc.ClientStream.
func (s *recordedStream) SendMsg(m any) error {
	s.items.recordRequest(m.(*tkcoordv1.DecideRequest), s.target)
	return s.ClientStream.SendMsg(m)
}

// RecvMsg implements grpc.ClientStream.
func (s *recordedStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if err != nil {
		return err
	}
	return s.items.recordResponse(m.(*tkcoordv1.DecideResponse))
}

func (e *edgeItems) recordRequest(req *tkcoordv1.DecideRequest, target string) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, item := range req.Items {
		id := itemID{req.Header.Nonce, item.Position}
		if e.decided[id] {
			continue // If the cluster charges the item again, the log has a command that belongs to no operation.
		}
		if e.open[id] == nil {
			p := item.Charge.Parts[0]
			call := &history.Public{Method: history.Check, Policy: p.Policy, Keys: []string{p.Key}, Amount: p.Cost}
			if item.Charge.Parts[0].Crossing {
				call.Method = history.Debit
			}
			// To the checker, an item is a call with an idempotency key: it may take effect only once.
			call.IdempotencyKey = id.String()
			e.lanes++
			e.open[id] = &openItem{op: e.record.Call(history.Call{Kind: history.KindPublic, Lane: e.lanes, Target: target, Public: call})}
			if now := e.record.Now(); call.Method == history.Check && now.Sub(e.lostAt) >= loseEvery {
				e.open[id].loses, e.lostAt = true, now
			}
		}
		e.open[id].attempts++
	}
}

// recordResponse records the decisions in res, or returns an error if res is to be lost.
func (e *edgeItems) recordResponse(res *tkcoordv1.DecideResponse) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, r := range res.Results {
		if item := e.open[itemID{res.Nonce, r.Position}]; item != nil && item.loses && item.attempts == 1 {
			return errResponseLost
		}
	}
	for _, r := range res.Results {
		id := itemID{res.Nonce, r.Position}
		item := e.open[id]
		switch {
		case item == nil:
			continue
		case item.attempts > 1 && isProvisional(wire.DecisionFromProto(r.Response.GetDecision())):
			e.record.Return(history.Return{Op: item.op, At: e.record.Now(), Outcome: history.Info})
		case r.Index != 0 && res.ClusterId != "": // The edge refuses a decision from a node that does not know its cluster yet.
			reply := withDecisions(&history.PublicReply{Index: r.Index, Clock: clock.Millis(r.Response.ClockMs)}, r.Response.Decision)
			e.record.Return(history.Return{Op: item.op, At: e.record.Now(), Outcome: history.OK, Public: reply})
			e.decided[id] = true
		case item.attempts == 1 && reasonOf(r.Status) == reason.SequenceEpoch: // The edge sends it again as a new item.
			e.record.Return(history.Return{Op: item.op, At: e.record.Now(), Outcome: history.Fail})
		default:
			continue
		}
		delete(e.open, id)
	}
	return nil
}

// reasonOf returns the reason in an encoded google.rpc.Status, or "" if it has none.
func reasonOf(encoded []byte) string {
	var s spb.Status
	if proto.Unmarshal(encoded, &s) != nil {
		return ""
	}
	return reason.Of(status.ErrorProto(&s))
}
