package guard

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

// reauthorizeInterval is how often the caller of an open stream is authorized again.
const reauthorizeInterval = time.Second

// guardStream authorizes a streaming call and runs its handler. The call stays authorized only while
// the caller's certificate, token, role, policies and secret stay as they are. After a change,
// guardStream cancels the context of the handler's stream, also if the stream is idle, and returns
// a status that names the reason. guardStream refuses a stream beyond the caller's part of
// Limits.Streams.
func (g *Guard) guardStream(stream grpc.ServerStream, method string, handler func(grpc.ServerStream) error) error {
	ctx, _, err := g.authorize(stream.Context(), grpcArrival(stream.Context()), method)
	if err != nil {
		return err
	}
	if isBoundedStream(method) && !isOfStranger(ctx) {
		release, err := incoming.Occupy(ctx, g.pools.streams)
		if err != nil {
			return err
		}
		defer release()
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	guarded := &guardedStream{ServerStream: stream, finish: make(chan struct{})}
	guarded.ctx = context.WithValue(ctx, finishKey{}, guarded.finish)
	go func() { // The goroutine ends with the stream.
		if err := g.watchStream(guarded, method); err != nil {
			cancel(deauthorized{err})
		}
	}()
	err = handler(guarded)
	if ended := guarded.ended(); ended != nil {
		return ended
	}
	return err
}

// watchStream blocks until the stream's caller loses its authorization, and returns the status
// error with which to end the stream. It returns nil if the stream ends first. It closes stream.finish
// when the client is asked to reconnect.
func (g *Guard) watchStream(stream *guardedStream, method string) (err error) {
	var draining, invalid <-chan struct{}
	a := grpcArrival(stream.ctx)
	if conn := a.conn.conn; conn != nil {
		draining, invalid = conn.draining, conn.invalid
	}
	finish := sync.OnceFunc(func() { close(stream.finish) })
	tick := time.NewTicker(reauthorizeInterval)
	defer tick.Stop()
	for err == nil {
		select {
		case <-stream.ctx.Done():
			return nil
		case <-draining:
			draining = nil
			finish()
		case <-invalid:
			err = a.conn.conn.check()
		case <-tick.C:
			err = g.reauthorize(stream.ctx, a, method)
		}
	}
	switch method {
	case tkcoordv1.Relay_Run_FullMethodName, tkcoordv1.Relay_Wait_FullMethodName,
		tkcoordv1.Edge_Decide_FullMethodName, tkcoordv1.Region_Forward_FullMethodName:
		// The batches in progress were authorized when they arrived, so let them finish.
		finish()
		select {
		case <-stream.ctx.Done():
		case <-time.After(closeGrace):
		}
	}
	return err
}

// reauthorize returns the status error that ends a stream if the caller's identity no longer
// matches the one in ctx, or if the caller's secret is no longer accepted.
func (g *Guard) reauthorize(ctx context.Context, a *arrival, method string) error {
	c, _, _ := g.identify(a)
	if !methods.IsPublic(method) && !c.Equal(&incoming.FromContext(ctx).Caller.Identity) {
		if _, _, err := g.authorize(ctx, a, method); err != nil {
			return err
		}
		return rpcerr.Reconnect("the role or the policies of the caller have changed: open the stream again")
	}
	if isObserveMethod(method) {
		return g.checkMaySeeKeys(a, c, method)
	}
	return g.checkServiceSecret(a, c, method)
}

// A guardedStream is a stream whose context carries the caller and ends with the caller's authorization.
type guardedStream struct {
	grpc.ServerStream
	ctx context.Context
	// finish is the channel that FinishSoon returns.
	finish chan struct{}
}

// deauthorized is the cause with which the context of a guardedStream is cancelled.
type deauthorized struct{ error }

// ended returns the status with which the stream was ended, or nil.
func (g *guardedStream) ended() error {
	d, _ := context.Cause(g.ctx).(deauthorized) //nolint:errorlint // the cause is never wrapped
	return d.error
}

// Context implements grpc.ServerStream.
func (g *guardedStream) Context() context.Context { return g.ctx }

// SendMsg implements grpc.ServerStream. It stops handlers that do not look at their context.
func (g *guardedStream) SendMsg(m any) error {
	if err := g.ended(); err != nil {
		return err
	}
	return g.ServerStream.SendMsg(m)
}

type finishKey struct{}

// FinishSoon returns a channel that is closed when the stream of ctx is about to be ended. A handler
// can then finish its work and return, so that the client loses nothing.
func FinishSoon(ctx context.Context) <-chan struct{} {
	finish, _ := ctx.Value(finishKey{}).(chan struct{})
	return finish
}
