package edgegrpc

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/bidprice"
	"github.com/tkcoord/tkcoord/edge/internal/concurrencytest"
	"github.com/tkcoord/tkcoord/edge/internal/exampletest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func admitter(t *testing.T, on5xx bool) (*Admitter, *concurrencytest.Limiter) {
	l, o := concurrencytest.New(t), DefaultAdmitOptions()
	o.DropOn5xx, o.Emit = on5xx, false
	a, err := Admit(edge.Axes{Concurrency: l.ConcurrencyLimiter}, o)
	if err != nil {
		t.Fatal(err)
	}
	return a, l
}

func TestAdmitOutcomes(t *testing.T) {
	for _, tt := range []struct {
		code           codes.Code
		on5xx, dropped bool
	}{{codes.OK, true, false}, {codes.NotFound, true, false}, {codes.Internal, false, false}, {codes.Internal, true, true}} {
		synctest.Test(t, func(t *testing.T) {
			a, g := admitter(t, tt.on5xx)
			res, err := a.Unary(t.Context(), 7, &grpc.UnaryServerInfo{}, func(_ context.Context, req any) (any, error) {
				return req, status.Error(tt.code, "")
			})
			if res != 7 || status.Code(err) != tt.code || g.Dropped() != tt.dropped || g.Stats().InUse != 0 {
				t.Errorf("%+v: %v, %v, dropped %v, %+v", tt, res, err, g.Dropped(), g.Stats())
			}
		})
	}
}

// An endless is a stream that receives one message per second.
type endless struct{ grpc.ServerStream }

func (endless) Context() context.Context { return context.Background() }
func (endless) RecvMsg(any) error        { time.Sleep(time.Second); return nil }

// A stream holds its slot until it ends, and it ends when the process is fenced.
func TestAdmitStreams(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, g := admitter(t, false)
		open := func() codes.Code {
			return status.Code(a.Stream(nil, endless{}, &grpc.StreamServerInfo{}, func(_ any, s grpc.ServerStream) error {
				for range 60 {
					if err := s.RecvMsg(nil); err != nil {
						return err
					}
				}
				return nil
			}))
		}
		first := make(chan codes.Code)
		go func() { first <- open() }()
		synctest.Wait()
		if open() != codes.ResourceExhausted {
			t.Error("a second stream was not refused")
		}
		g.CutOff()
		if fenced, later := <-first, open(); fenced != codes.Unavailable || later != codes.Unavailable || g.Stats().InUse != 0 {
			t.Errorf("the stream that was fenced got %v, and the next one %v", fenced, later)
		}
	})
}

// A handler that stops because its slot is lost must not end its stream as if the stream were complete.
func TestAdmitFailsFencedStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, g := admitter(t, false)
		err := a.Stream(nil, endless{}, &grpc.StreamServerInfo{}, func(_ any, s grpc.ServerStream) error {
			g.CutOff()
			<-s.Context().Done()
			return nil
		})
		if status.Code(err) != codes.Unavailable {
			t.Errorf("got %v, want UNAVAILABLE", err)
		}
	})
}

func TestAdmitAppliesPrices(t *testing.T) {
	cluster := exampletest.NewCluster("version: 2\npolicies: {tokens: {limit: 100, period: 24h}}")
	defer cluster.Close()
	x := edge.Axes{Cost: cluster.NewEdge().Limiter("tokens"), Prices: bidprice.Prices{Cost: 1, Slot: 1}}
	o := DefaultAdmitOptions()
	expect := func(code codes.Code, message string) {
		t.Helper()
		a, err := Admit(x, o)
		if err != nil {
			t.Fatal(err)
		}
		_, err = a.Unary(t.Context(), 7, &grpc.UnaryServerInfo{}, func(_ context.Context, req any) (any, error) { return req, nil })
		if s := status.Convert(err); s.Code() != code || s.Message() != message {
			t.Errorf("got %v, want %v %s", err, code, message)
		}
	}
	expect(codes.OK, "")
	o.Duration = func(context.Context, string) time.Duration { return time.Second }
	expect(codes.ResourceExhausted, "the value of the call is below its price; a retry does not help")
	o.Value = func(context.Context, string) float64 { return 2 }
	expect(codes.OK, "")
}
