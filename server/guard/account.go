package guard

import (
	"container/list"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/deadline"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/preauth"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// This file divides Limits.Connections. A connection counts against it from the moment at which it leaves Guard.strangers:
//
//   - The connection of a known caller counts against that caller, and is never evicted.
//   - The connections of nodes and operators do not count, so that nobody can keep them out.
//   - On a listener without authentication, a connection counts against its address. It is evicted if it has no request in
//     progress while another connection needs its room.
//
// A connection that finds no room stays under Guard.strangers. Its call is refused, and its next call tries again.

// A connectionPool charges connections to their owners. It is safe for concurrent use.
type connectionPool struct {
	pool *capacity.Pool
	// hasKnownCallers is false if authentication is disabled.
	hasKnownCallers bool

	mu sync.Mutex // guards the fields below, the marked fields of each account, and all changes of pool
	// idle has an entry for each address with idle connections. mostIdle has the same entries, beginning with the
	// address that has the most.
	idle     map[bound.Owner]*idleConnections
	mostIdle deadline.Heap[int64, *idleConnections]
	// idleUnits is the sum of the units of all idle connections.
	idleUnits int
}

func newConnectionPool(pool *capacity.Pool, hasKnownCallers bool) *connectionPool {
	return &connectionPool{pool: pool, hasKnownCallers: hasKnownCallers, idle: make(map[bound.Owner]*idleConnections)}
}

// idleConnections are the anonymous connections of one address that have no request in progress.
type idleConnections struct {
	// accounts begins with the connection that has been idle for the longest time.
	accounts list.List
	place    deadline.Handle // in connectionPool.mostIdle
}

// An account is the place of one connection in a connectionPool.
type account struct {
	pool    *connectionPool
	limited *preauth.Conn
	// servesAnonymous is true if the connection's listener needs no authentication.
	servesAnonymous bool
	// caller is the caller who has taken the connection out of Guard.strangers, or nil. A proxy may send the calls of others on
	// the same connection.
	caller atomic.Pointer[incoming.Caller]
	// isPrivileged is true if that caller is a node or an operator, or has acted as one while authentication is disabled.
	// It is set before caller.
	isPrivileged bool
	// authorization is the latest header Authorization of that caller, or nil unless Guard.watchCredentials watches the connection.
	authorization atomic.Pointer[string]

	// The pool's mutex guards the fields below.
	owner bound.Owner
	// units is what the connection has been charged.
	units            int
	isBusy, isClosed bool
	// idlePlace is the connection's element in idleConnections.accounts, or nil.
	idlePlace *list.Element
	// timer is that of schedule, or nil.
	timer *time.Timer
}

// requestsPerUnit is how many open health checks take as much memory as a connection. The calls that a client has opened as a stranger
// count against no other bound, so its connection counts as several if it has that many of them, until it is closed.
const requestsPerUnit = 4

// While authentication is disabled, anybody can make the calls of nodes and operators. If their address has no room, such
// connections count against administrators, which may exceed the bound by up to administrativeConnections.
const (
	administrators            bound.Owner = "nodes and operators"
	administrativeConnections int         = 128
)

// charge takes the connection of a stranger out of Guard.strangers on behalf of c. isAdministrative is true if the connection may count
// against administrators. The error is a *bound.Error if there is no room for the connection. charge must not run concurrently with itself.
func (a *account) charge(c *incoming.Caller, isAdministrative bool) error {
	evicted, err := a.pool.add(a, c, isAdministrative)
	for _, idle := range evicted {
		_ = idle.limited.Close() // The server learns of it from its next read.
	}
	switch {
	case err != nil:
	case c.Via == "":
		a.limited.ReleaseAnonymous()
	default:
		a.limited.Authenticate()
	}
	return err
}

// add implements account.charge, and returns the connections that must be closed.
func (p *connectionPool) add(a *account, c *incoming.Caller, isAdministrative bool) (evicted []*account, err error) {
	owner, units := p.ownerOf(c), 1+a.limited.OpenRequests()/requestsPerUnit
	p.mu.Lock()
	defer p.mu.Unlock()
	isExempt := c.Role == access.Node || c.Role == access.Operator
	a.isPrivileged = isExempt || isAdministrative
	if isExempt || a.isClosed {
		a.caller.Store(c)
		return nil, nil
	}
	evicted, err = p.makeRoom(owner, units)
	if err != nil {
		if !isAdministrative || p.pool.RoomWith(administrators, administrativeConnections) < units {
			return evicted, err
		}
		owner = administrators
	}
	p.pool.Add(owner, units)
	a.owner, a.units = owner, units
	a.caller.Store(c)
	p.updateIdle(a)
	return evicted, nil
}

// ownerOf returns the owner of the connections of c.
func (p *connectionPool) ownerOf(c *incoming.Caller) bound.Owner {
	if c.Via != "" {
		return c.Owner()
	}
	address := "address " + preauth.NetworkOf(c.Address)
	if p.hasKnownCallers { // All addresses together get the part of one caller.
		return c.Owner().Member(address)
	}
	return bound.Named(address)
}

// makeRoom releases idle connections until an owner has room for the given units, and returns them. It takes them from the addresses
// that have the most. The error is a *bound.Error if that is not enough. The caller must hold p.mu.
func (p *connectionPool) makeRoom(owner bound.Owner, units int) (evicted []*account, _ error) {
	for {
		refusal, isRefused := errors.AsType[*bound.Error](p.pool.Check(owner, units))
		if !isRefused {
			return evicted, nil
		}
		var idle *idleConnections
		switch {
		case refusal.Held > refusal.Limit/2: // Only the size of its own part stops this owner, so the others keep their connections.
			idle = p.idle[owner]
		case p.idleUnits > 0 && p.pool.RoomWith(owner, p.idleUnits) >= units:
			_, idle = p.mostIdle.Peek()
		}
		if idle == nil {
			return evicted, refusal
		}
		oldest := idle.accounts.Front().Value.(*account)
		p.remove(oldest)
		evicted = append(evicted, oldest)
	}
}

// remove releases the units of a connection that is being closed. The caller must hold p.mu.
func (p *connectionPool) remove(a *account) {
	a.isClosed = true
	if a.timer != nil {
		a.timer.Stop()
	}
	p.updateIdle(a)
	if a.units > 0 {
		p.pool.Release(a.owner, a.units)
		a.units = 0
	}
}

// updateIdle must be called after the state of an account has changed. The caller must hold p.mu.
func (p *connectionPool) updateIdle(a *account) {
	isAnonymous := a.units > 0 && a.caller.Load().Via == ""
	mayBeEvicted := isAnonymous && !a.isBusy && !a.isClosed
	if mayBeEvicted == (a.idlePlace != nil) {
		return
	}
	idle := p.idle[a.owner]
	if idle == nil {
		idle = new(idleConnections)
		p.idle[a.owner] = idle
	}
	if mayBeEvicted {
		a.idlePlace = idle.accounts.PushBack(a)
		p.idleUnits += a.units
	} else {
		idle.accounts.Remove(a.idlePlace)
		a.idlePlace = nil
		p.idleUnits -= a.units
	}
	if idle.accounts.Len() == 0 {
		p.mostIdle.Remove(&idle.place)
		delete(p.idle, a.owner)
		return
	}
	p.mostIdle.Set(&idle.place, -int64(idle.accounts.Len()), idle)
}

// setBusy notes whether the connection has a request in progress. It returns net.ErrClosed if the connection has been evicted. A
// request must then not be executed, because its client would get no response.
func (a *account) setBusy(isBusy bool) error {
	if !a.servesAnonymous {
		return nil
	}
	a.pool.mu.Lock()
	defer a.pool.mu.Unlock()
	if a.isClosed {
		return net.ErrClosed
	}
	a.isBusy = isBusy
	a.pool.updateIdle(a)
	return nil
}

// isStranger reports whether the connection is still under Guard.strangers, because its client has shown no role or has no room. a may
// be nil for a call without a connection.
func (a *account) isStranger() bool { return a != nil && a.caller.Load() == nil }

// An accountedConn is a connection that releases its account when it is closed.
type accountedConn struct {
	net.Conn
	account *account
}

// Close implements net.Conn.
func (c accountedConn) Close() error {
	p := c.account.pool
	p.mu.Lock()
	p.remove(c.account)
	p.mu.Unlock()
	return c.Conn.Close()
}
