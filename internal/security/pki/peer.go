package pki

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// UseDenyList makes t refuse the certificates on the list, both of clients and of servers. It fails
// if the list revokes t's own certificate. Call it before t is used for a connection.
func (t *TLS) UseDenyList(l *DenyList) error {
	if err := l.checkOwn(t.files.Cert, t.Certificate()); err != nil {
		return err
	}
	t.denyList = l
	return nil
}

// checkOwn returns an error if the list revokes the process's own certificate, which is in the given file.
func (l *DenyList) checkOwn(file string, own *x509.Certificate) error {
	if _, err := l.current().filter([][]*x509.Certificate{{own}}); err != nil {
		return fmt.Errorf("certificate %s: %w: issue a new one, or remove the entry from %s", file, err, l.path)
	}
	return nil
}

// warnRevoked logs an error if the deny list now revokes t's own certificate. It also makes the list
// read its file again, so that changes and errors are logged even while there is no connection.
func (t *TLS) warnRevoked() {
	_, err := t.denyList.current().filter([][]*x509.Certificate{{t.identity().cert.Leaf}})
	t.mu.Lock()
	shouldLog := err != nil && t.revokedLog.shouldLog(err.Error(), time.Now())
	t.mu.Unlock()
	if shouldLog {
		t.log.Error("the certificate of this node is revoked, so other nodes refuse it: replace its file", "file", t.files.Cert, "err", err)
	}
}

// DenyList returns the list that was passed to UseDenyList, or nil.
func (t *TLS) DenyList() *DenyList { return t.denyList }

// refuseRevoked is a tls.Config.VerifyConnection for handshakes in which crypto/tls has verified the peer.
func (t *TLS) refuseRevoked(c tls.ConnectionState) error {
	if len(c.PeerCertificates) == 0 { // See ListenerOptions.IsCertificateOptional.
		return nil
	}
	_, err := t.denyList.current().filter(c.VerifiedChains)
	return err
}

// A Peer is the certificate that the other end of an open connection has presented. TLS verifies a
// certificate only during the handshake, so the owner of the connection must call Watch, and close
// the connection when Watch returns an error. A Peer is safe for concurrent use.
type Peer struct {
	tls      *TLS
	certs    []*x509.Certificate
	extraCAs func() []*x509.Certificate
	verdict  atomic.Pointer[verdict]
}

// A verdict is the result of verifying a peer against one version of the files.
type verdict struct {
	identity *identity
	denied   *denySet
	expires  time.Time
	err      error
}

// NewPeer verifies the certificates that a peer has presented in a successful handshake. extraCAs,
// which may be nil, returns the CAs that are trusted for this peer in addition to those in the CA
// file.
func (t *TLS) NewPeer(certs []*x509.Certificate, extraCAs func() []*x509.Certificate) (*Peer, error) {
	p := &Peer{tls: t, certs: certs, extraCAs: extraCAs}
	p.verdict.Store(&verdict{})
	if err := p.Verify(); err != nil {
		return nil, err
	}
	return p, nil
}

// Certificate returns the peer's end-entity certificate.
func (p *Peer) Certificate() *x509.Certificate { return p.certs[0] }

// Expires returns when the peer's longest-lived chain expires. A chain expires with the earliest NotAfter in it.
func (p *Peer) Expires() time.Time { return p.verdict.Load().expires }

// Err returns the error of the last Verify, or an error if the chain has expired since then. It takes
// no lock and reads no file, so it can be called for each request.
func (p *Peer) Err() error {
	v := p.verdict.Load()
	if v.err == nil && time.Now().After(v.expires) {
		return fmt.Errorf("the certificate or its authority expired at %s", formatTime(v.expires))
	}
	return v.err
}

// Verify returns an error if a certificate of the peer's chain has expired or is revoked, or if its
// authority is no longer trusted. After one error it always returns that error.
func (p *Peer) Verify() error {
	last := p.verdict.Load()
	if last.err != nil {
		return last.err
	}
	next := &verdict{identity: p.tls.identity(), denied: p.tls.denyList.current(), expires: last.expires}
	if next.identity == last.identity && next.denied == last.denied && p.extraCAs == nil {
		next.err = p.Err()
	} else {
		next.expires, next.err = p.verifyChains(next.identity.ca, next.denied)
	}
	p.verdict.CompareAndSwap(last, next)
	return next.err
}

// Watch calls Verify once per RecheckInterval, and also just after the certificate expires. It
// returns the first error of Verify, or nil when closed is closed. Unless onValid is nil, Watch
// calls it after each successful verification.
func (p *Peer) Watch(closed <-chan struct{}, onValid func()) error {
	return repeatCheck(closed, func() time.Duration { return verifyDelay(p.Expires()) }, func() error {
		err := p.Verify()
		if err == nil && onValid != nil {
			onValid()
		}
		return err
	})
}

// verifyDelay returns how long to wait before a certificate is verified again: RecheckInterval, or
// until just after the certificate expires if that is sooner.
func verifyDelay(expires time.Time) time.Duration {
	// NB: time.Until saturates at 292 years, so adding to its result would overflow.
	return min(RecheckInterval, time.Until(expires.Add(time.Millisecond)))
}

// repeatCheck waits for delay and calls check, again and again. It returns the first error of
// check, or nil when closed is closed.
func repeatCheck(closed <-chan struct{}, delay func() time.Duration, check func() error) error {
	for {
		select {
		case <-closed:
			return nil
		case <-time.After(delay()):
		}
		if err := check(); err != nil {
			return err
		}
	}
}

func (p *Peer) verifyChains(roots *x509.CertPool, denied *denySet) (expires time.Time, err error) {
	roots = withExtraCAs(roots, p.extraCAs)
	// The handshake has checked the key usage and the host name.
	opts := x509.VerifyOptions{Roots: roots, Intermediates: x509.NewCertPool(), KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny}}
	for _, c := range p.certs[1:] {
		opts.Intermediates.AddCert(c)
	}
	chains, err := p.certs[0].Verify(opts)
	if err != nil {
		return expires, err
	}
	chains, err = denied.filter(chains)
	for _, chain := range chains {
		first := slices.MinFunc(chain, func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) })
		if first.NotAfter.After(expires) {
			expires = first.NotAfter
		}
	}
	return expires, err
}

// closeWhenRevoked returns a connection to a server that closes itself when the deny list revokes
// the server's chains. raw is the connection below TLS.
func (t *TLS) closeWhenRevoked(conn, raw net.Conn, chains [][]*x509.Certificate) net.Conn {
	closed := make(chan struct{})
	go func() { // ends with the connection
		err := repeatCheck(closed, func() time.Duration { return RecheckInterval }, func() error {
			_, err := t.denyList.current().filter(chains)
			return err
		})
		if err != nil {
			t.log.Info("closing a connection to a server", "remote", raw.RemoteAddr().String(), "err", err)
			_ = raw.Close() // the reader of the connection gets an error either way
		}
	}()
	return &notifyingConn{conn, sync.OnceFunc(func() { close(closed) })}
}

type notifyingConn struct {
	net.Conn
	onClose func()
}

// Close implements net.Conn.
func (c *notifyingConn) Close() error {
	c.onClose()
	return c.Conn.Close()
}
