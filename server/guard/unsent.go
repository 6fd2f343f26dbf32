package guard

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/server/internal/rpclimit"
)

const (
	// unsentUnit is the granularity in bytes with which unsent responses are charged. A connection whose client keeps up
	// therefore seldom touches the shared pool.
	unsentUnit = 32 << 10
	// unsentGrace is how long a connection may have more unsent responses than its caller has room for. Those responses exist
	// already, and a client that keeps up has taken them by then.
	unsentGrace = 250 * time.Millisecond
	// writeQuota is how many unsent bytes gRPC accepts on a stream before a send blocks.
	writeQuota = 64 << 10
	// StalledStreamBytes is the memory of a stream whose handler waits while it holds a decoded request.
	StalledStreamBytes = wire.MaxDecoded
)

// unsentResponses charges the responses that gRPC has queued for one connection to the part of Limits.RequestBytes of the connection's
// caller. It closes a connection that stays beyond that part, because a single response cannot be taken back. It implements
// rpclimit.Tally, and is safe for concurrent use.
type unsentResponses struct {
	guard   *Guard
	account *account
	bytes   atomic.Int64

	mu sync.Mutex // guards the fields below
	// charged is what the pool has accepted for bytes.
	charged  int
	isClosed bool
	// overdue runs while the pool refuses the rest, and is otherwise nil.
	overdue *time.Timer
}

// isCounted reports whether the connection's responses must be counted. Guard.strangers bounds those of strangers, and nodes
// and operators may get responses of any size. u may be nil for a call without a connection.
func (u *unsentResponses) isCounted() bool {
	return u != nil && !u.account.isStranger() && !u.account.isPrivileged
}

// CountResponse returns what the handler of the unary gRPC call in ctx must return in place of res, which is a proto.Message. It is
// for the services that a GRPCServer does not guard.
func (g *Guard) CountResponse(ctx context.Context, res any) any {
	conn, _ := grpcConn(ctx)
	if !conn.unsent.isCounted() {
		return res
	}
	rpclimit.DisableCompression(ctx)
	return rpclimit.Counted(res, conn.unsent)
}

// sendOnStream passes the message m of a stream to send. mayStall is true if the client can go on sending while the handler waits for send.
func (u *unsentResponses) sendOnStream(send func(any) error, m any, mayStall bool) error {
	if mayBlock := u.bytes.Load() >= writeQuota; mayBlock && mayStall {
		u.Add(StalledStreamBytes)
		defer u.Add(-StalledStreamBytes)
	}
	return send(rpclimit.Counted(m, u))
}

// Add implements rpclimit.Tally.
func (u *unsentResponses) Add(bytes int) (total int) {
	after := u.bytes.Add(int64(bytes))
	if before := after - int64(bytes); before/unsentUnit == after/unsentUnit {
		return int(after)
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.settle() != nil && u.overdue == nil {
		u.overdue = time.AfterFunc(unsentGrace, u.closeIfRefused)
	}
	return int(after)
}

// settle brings the charge up to date, or returns a *bound.Error and leaves it as it is. The caller must hold u.mu.
func (u *unsentResponses) settle() error {
	n := -u.charged
	if !u.isClosed {
		n += int(u.bytes.Load()) / unsentUnit * unsentUnit
	}
	if n != 0 {
		pool, owner := u.guard.pools.requestBytes, bound.Owner(u.account.caller.Load().GateName()).For("unsent data")
		if err := pool.Check(owner, n); err != nil {
			return err
		}
		pool.Add(owner, n)
		u.charged += n
	}
	if u.overdue != nil {
		u.overdue.Stop()
		u.overdue = nil
	}
	return nil
}

func (u *unsentResponses) closeIfRefused() {
	u.mu.Lock()
	err := u.settle()
	u.mu.Unlock()
	if err != nil {
		u.guard.bounds.Report(err)
		_ = u.account.limited.Close() // gRPC then gets a read error and calls close.
	}
}

// close releases the charge.
func (u *unsentResponses) close() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.isClosed = true
	_ = u.settle() // Releasing cannot fail.
}
