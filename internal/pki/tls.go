package pki

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

// A TLS holds the certificates that a process uses on the network. At a
// handshake it looks for changed files, at most once a second. While files are
// missing, do not fit together or would not work for a node, it keeps the old
// certificates and logs why. Safe for concurrent use.
//
// New files are used for new connections. The node closes the lasting
// connections of raft, which are then opened again.
type TLS struct {
	files Files
	name  string // that a node's certificate must carry; "" for clients
	log   *slog.Logger
	// denyList holds the revoked certificates; nil if there is none. It is set before t is used.
	denyList *DenyList

	mu      sync.Mutex // guards the rest
	now     *identity
	reads   uint64 // how often the files were read with success
	seen    stamps
	checked time.Time
	refused complaint
	ending  complaint
	revoked complaint
}

// Recheck is how often handshakes may look at the files.
const Recheck = time.Second

// Serial returns the number of the certificate in use.
func (t *TLS) Serial() string { return t.identity().cert.Leaf.SerialNumber.String() }

// Reload reads the files now if they changed, and reports whether they did.
// After an error the old certificates stay in use.
func (t *TLS) Reload() (changed bool, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.checked = time.Now()
	seen, err := t.files.stat()
	if err == nil && seen.same(t.seen) {
		return false, nil
	}
	id, err := t.files.read()
	if err == nil && t.name != "" {
		err = id.checkNode(t.files, t.name, t.checked)
	}
	if err != nil {
		return false, err // seen is not kept: try again next time
	}
	t.now, t.seen, t.refused = id, seen, complaint{}
	t.reads++
	return true, nil
}

// Follow calls changed after each change of the files, until ctx ends. It also
// logs a warning before a certificate ends. changed may be nil.
func (t *TLS) Follow(ctx context.Context, changed func()) error {
	tick := time.NewTicker(Recheck)
	defer tick.Stop()
	for before := t.refresh(); ; {
		t.warn()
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

// refresh looks for changed files, at most once in Recheck, and returns how
// often there were new ones so far.
func (t *TLS) refresh() uint64 {
	t.identity()
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.reads
}

func (t *TLS) identity() *identity {
	t.mu.Lock()
	due := time.Since(t.checked) >= Recheck
	t.mu.Unlock()
	if due {
		changed, err := t.Reload()
		t.mu.Lock()
		news := err != nil && t.refused.news(err.Error(), time.Now())
		t.mu.Unlock()
		switch {
		case news:
			t.log.Warn("keeping the TLS certificates in use", "err", err)
		case changed:
			t.log.Info("TLS certificates read again", "cert", t.files.Cert)
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.now
}
