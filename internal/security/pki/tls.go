package pki

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/secretfile"
)

// A TLS holds the certificates that a process uses on the network. During handshakes it checks the
// files for changes, at most once per RecheckInterval. While the files are missing, inconsistent or
// unusable for a node, it keeps the old certificates and logs the reason. A TLS is safe for
// concurrent use.
//
// Reloaded certificates apply only to new connections. After a change, the node closes its
// long-lived Raft connections, so that they are reopened.
type TLS struct {
	files Files
	name  string // the DNS name that a node's certificate must have; "" for clients
	// isServerOnly is true for a result of OpenServer.
	isServerOnly bool
	log          *slog.Logger
	// denyList holds the revoked certificates; nil if there is none. It is set before t is used.
	denyList *DenyList

	// All reads of the files, except those of an explicit Reload, go through these, so that a blocked read blocks no caller.
	reloader, authoritiesChecker, certificateChecker, keyModeChecker *secretfile.Reader

	reloadMu sync.Mutex // held during a Reload; guards seen
	seen     fileInfos

	mu         sync.Mutex // guards the fields below
	current    *identity
	reads      uint64 // the number of successful loads
	reloadLog  logThrottle
	expiryLog  logThrottle
	revokedLog logThrottle
}

// RecheckInterval is the minimum time between two checks of the files for changes.
const RecheckInterval = time.Second

// Reload reloads the files immediately if they have changed, and reports whether they had. After an
// error the old certificates stay in use.
func (t *TLS) Reload() (changed bool, err error) {
	t.reloadMu.Lock()
	defer t.reloadMu.Unlock()
	seen, err := t.files.stat()
	if err == nil && seen.same(t.seen) {
		return false, nil
	}
	id, err := t.readChecked()
	if err != nil {
		return false, err // t.seen is not updated, so the next call tries again
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.current, t.seen, t.reloadLog = id, seen, logThrottle{}
	t.reads++
	return true, nil
}

// Watch calls changed, which may be nil, after each reload of the files, until ctx is done. It also
// logs a warning before a certificate expires.
func (t *TLS) Watch(ctx context.Context, changed func()) error {
	tick := time.NewTicker(RecheckInterval)
	defer tick.Stop()
	for before := t.refresh(); ; {
		t.warnExpiry()
		t.warnRevoked()
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
		if now := t.refresh(); now != before {
			before = now
			if changed != nil {
				changed()
			}
		}
	}
}

// refresh reloads the files if a check is due and they have changed. It returns the number of
// successful loads so far.
func (t *TLS) refresh() uint64 {
	t.identity()
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.reads
}

func (t *TLS) identity() *identity {
	_ = t.reloader.Read() // CheckAuthorities and CheckCertificate report the error.
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.current
}

// reloadAndLog calls Reload and logs its result.
func (t *TLS) reloadAndLog() error {
	changed, err := t.Reload()
	t.mu.Lock()
	shouldLog := err != nil && t.reloadLog.shouldLog(err.Error(), time.Now())
	t.mu.Unlock()
	switch {
	case shouldLog:
		t.log.Warn("keeping the TLS certificates in use", "err", err)
	case changed:
		t.log.Info("TLS certificates reloaded", "cert", t.files.Cert)
	}
	return err
}
