package pki

import (
	"crypto/x509"
	"time"
)

// expiryWarningLead is how long before a certificate expires the warnings start. For a short-lived
// certificate they start when a quarter of its lifetime is left, if that is later.
const expiryWarningLead = 30 * 24 * time.Hour

// repeatWarningInterval is how often the same warning about certificates is repeated.
const repeatWarningInterval = 6 * time.Hour

// An Expiry says when a certificate expires.
type Expiry struct {
	// Certificate is "own" for the process's certificate, or "authority" for the CA that issued it.
	Certificate string
	At          time.Time
	WarnAt      time.Time // when the warnings start
}

// Expiries returns when the process's certificate expires and when its CA does. The CA's entry is
// missing if that CA is not in the CA file, which is possible on a client.
func (t *TLS) Expiries() []Expiry {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.current.expiries
}

// findExpiries computes the result of TLS.Expiries.
func (id *identity) findExpiries(now time.Time) []Expiry {
	leaf := id.cert.Leaf
	all := []Expiry{expiryOf("own", leaf)}
	chains, err := id.chains(now, x509.ExtKeyUsageAny)
	if err != nil {
		// Verification may have failed only because a certificate has expired, so retry at an
		// earlier time.
		chains, _ = id.chains(leaf.NotBefore.Add(time.Second), x509.ExtKeyUsageAny)
	}
	var best Expiry // A chain expires with its first CA to expire. Use the chain that lasts longest.
	for _, chain := range chains {
		var worst Expiry
		for _, c := range chain[1:] {
			if e := expiryOf("authority", c); worst.At.IsZero() || e.At.Before(worst.At) {
				worst = e
			}
		}
		if worst.At.After(best.At) {
			best = worst
		}
	}
	if !best.At.IsZero() {
		all = append(all, best)
	}
	return all
}

// Expiry returns when the peer's own certificate expires.
func (p *Peer) Expiry() Expiry { return expiryOf("own", p.Certificate()) }

func expiryOf(what string, c *x509.Certificate) Expiry {
	return Expiry{what, c.NotAfter, c.NotAfter.Add(-min(expiryWarningLead, c.NotAfter.Sub(c.NotBefore)/4))}
}

// warnExpiry logs a message if a certificate expires soon or has expired.
func (t *TLS) warnExpiry() {
	now := time.Now()
	for _, e := range t.Expiries() {
		if now.Before(e.WarnAt) {
			continue
		}
		file := t.files.Cert
		if e.Certificate != "own" {
			file = t.files.CA
		}
		left, text := e.At.Sub(now), "certificate expires soon: replace its file, which is read without a restart"
		if left <= 0 {
			text = "certificate has expired, new connections fail: replace its file, which is read without a restart"
		}
		t.mu.Lock()
		shouldLog := t.expiryLog.shouldLog(file+text, now)
		t.mu.Unlock()
		if shouldLog && left > 0 {
			t.log.Warn(text, "file", file, "expires", formatTime(e.At), "left", left.Round(time.Minute).String())
		} else if shouldLog {
			t.log.Error(text, "file", file, "expired", formatTime(e.At))
		}
		// Warn about one certificate at a time, the process's own first. Once that is replaced, the
		// CA is checked.
		return
	}
}

// A logThrottle remembers the latest warning and when it was logged, to suppress repetitions.
type logThrottle struct {
	text string
	at   time.Time
}

// shouldLog reports whether a warning should be logged, and if so records it. A warning is logged
// if it differs from the previous one, or if repeatWarningInterval has passed.
func (c *logThrottle) shouldLog(text string, now time.Time) bool {
	if text == c.text && now.Sub(c.at) < repeatWarningInterval {
		return false
	}
	c.text, c.at = text, now
	return true
}
