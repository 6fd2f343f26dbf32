package stream

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/internal/pki"
)

// WatchCertificates closes each stream whose peer's certificate has expired, is revoked or is of an
// authority that is no longer trusted, until ctx ends. It covers both directions, so such a peer
// neither sends nor receives log entries.
func (s *Layer) WatchCertificates(ctx context.Context) error {
	tick := time.NewTicker(pki.Recheck)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
		s.mu.Lock()
		streams := slices.Collect(maps.Keys(s.streams))
		s.mu.Unlock()
		for _, c := range streams {
			cert := c.certificate.Load()
			if cert == nil {
				continue
			}
			if err := cert.Verify(); err != nil {
				s.cfg.Log.Warn("closing a raft connection whose certificate is no longer valid",
					"remote", c.raw.RemoteAddr().String(), "peer", cert.Certificate().Subject.CommonName, "err", err)
				c.certificate.Store(nil) // raft may keep the closed stream in its pool
				_ = c.raw.Close()        // raft gets an error when it next uses the stream
			}
		}
	}
}
