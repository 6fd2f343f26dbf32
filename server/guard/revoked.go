package guard

import (
	"time"

	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// A connection is never evicted while it counts against a known caller, and an operator's has no bound at all. Whoever has stolen
// a token could therefore keep those connections after the token was revoked. So a connection lasts only as long as the file of
// callers gives its credentials to the same caller.

const (
	// recheckInterval is how often the credentials of a connection are looked up again.
	recheckInterval = 5 * time.Second
	// revokedGrace is how long a connection stays open after that has failed. Its streams end first, with a status that names the reason.
	revokedGrace = 2*reauthorizeInterval + closeGrace
)

// watchCredentials closes a connection some seconds after its credentials have ceased to identify the caller against which it counts.
// It must be called once, with the call that has taken the connection out of Guard.strangers. It does not block.
func (g *Guard) watchCredentials(first *arrival) {
	conn, account := first.conn, first.conn.account
	if g.cfg.Callers == nil || account.caller.Load().Via == "" {
		return
	}
	account.authorization.Store(new(first.authorization))
	var recheck func()
	recheck = func() {
		c, _ := g.identifyClient(&arrival{conn: conn, authorization: *account.authorization.Load()})
		if account.belongsTo(c) {
			account.schedule(recheckInterval, recheck)
			return
		}
		g.cfg.Log.Debug("closing a connection whose credentials are no longer valid", "caller", account.caller.Load())
		account.schedule(revokedGrace, func() { _ = account.limited.Close() }) // The server learns of it from its next read.
		conn.reconnector.reconnect()
	}
	account.schedule(recheckInterval, recheck)
}

// noteToken must be called with each authorized call of c. A connection survives the rotation of its caller's token if the new
// token has been used on it.
func (a *account) noteToken(c *incoming.Caller, authorization string) {
	if a == nil {
		return
	}
	latest := a.authorization.Load()
	if isNew := latest != nil && *latest != authorization; isNew && a.belongsTo(c) {
		a.authorization.Store(new(authorization))
	}
}

// belongsTo reports whether c is the known caller against which the connection counts, and still has the same role.
func (a *account) belongsTo(c *incoming.Caller) bool {
	known := a.caller.Load()
	return c.Role == known.Role && c.Owner() == known.Owner()
}

// schedule calls f after the time d, unless the connection is closed before.
func (a *account) schedule(d time.Duration, f func()) {
	a.pool.mu.Lock()
	defer a.pool.mu.Unlock()
	if !a.isClosed {
		a.timer = time.AfterFunc(d, f)
	}
}
