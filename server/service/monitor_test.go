package service

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/server/monitor"
)

// A watching is a fake Monitor.Watch stream that records what is sent to it.
type watching struct {
	grpc.ServerStream
	header bool
	full   chan struct{} // If full is not nil, Send blocks until it is closed.
	sent   []*throttlekitv1.DenialEvent
}

func (w *watching) SendHeader(metadata.MD) error { w.header = true; return nil }

func (w *watching) Send(r *throttlekitv1.WatchResponse) error {
	if w.full != nil {
		<-w.full
	}
	w.sent = append(w.sent, r.Denial)
	return nil
}

// A stream sends at most 500 events per second, counting local and remote denials together. The
// header is sent first. The stream ends when the client cancels it or the node shuts down.
func TestWatchRate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		drain := make(chan struct{})
		m := &Monitor{drain: drain}
		here, remote, listening := make(chan monitor.Denial), make(chan monitor.Denial), make(chan struct{})
		w := &watching{}
		ended := make(chan error)
		go func() { ended <- m.sendDenials(t.Context(), w, here, remote, listening) }()
		close(listening)
		synctest.Wait()
		if !w.header || len(w.sent) != 0 {
			t.Errorf("header %v, %d sent", w.header, len(w.sent))
		}
		for second := range 3 {
			for range 400 {
				here <- monitor.Denial{}
				remote <- monitor.Denial{}
			}
			synctest.Wait()
			if want := 500 * (second + 1); len(w.sent) != want {
				t.Errorf("%d sent within %d s, want %d", len(w.sent), second+1, want)
			}
			time.Sleep(time.Second)
		}
		close(drain)
		if err := <-ended; status.Code(err) != codes.Unavailable {
			t.Errorf("the node's end: %v", err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		if err := (&Monitor{}).sendDenials(ctx, w, nil, nil, nil); err != nil {
			t.Errorf("the client's end: %v", err)
		}
	})
}

// A client that does not read blocks no decisions, and misses the denials that occur meanwhile.
func TestWatchBackPressure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hub := monitor.New(monitor.Config{Now: func() int64 { return 5 }})
		watcher := hub.Watch("")
		defer watcher.Close()
		w := &watching{full: make(chan struct{})}
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error)
		go func() { ended <- (&Monitor{}).sendDenials(ctx, w, watcher.C, nil, nil) }()
		for range 10_000 {
			hub.RecordDecision("p", "gcra", "k", 1, denied, 0) // This must not block.
		}
		close(w.full)
		synctest.Wait()
		if n := len(w.sent); n == 0 || n > 100 {
			t.Errorf("%d of 10000 were kept for a client that took none", n)
		}
		hub.RecordDecision("p", "gcra", "later", 1, denied, 0)
		synctest.Wait()
		if last := w.sent[len(w.sent)-1]; last.Key != "later" {
			t.Errorf("last is %v", last)
		}
		cancel()
		<-ended
	})
}
