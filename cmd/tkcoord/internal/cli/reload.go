package cli

import (
	"context"
	"log/slog"
	"os"
	"os/signal"
	"syscall"

	"github.com/tkcoord/tkcoord/internal/pki"
)

// handleDaemonSignals makes the process ignore SIGPIPE, which it gets when the
// reader of its log is gone, and SIGHUP, which asks daemons to read their files
// again. Each SIGHUP arrives on hangups, until stop is called.
func handleDaemonSignals() (hangups <-chan os.Signal, stop func()) {
	c := make(chan os.Signal, 1)
	signal.Notify(c, syscall.SIGHUP)
	signal.Ignore(syscall.SIGPIPE)
	return c, func() { signal.Stop(c) }
}

// reloadOnHangup reads the certificates again at each hangup, until ctx ends.
func reloadOnHangup(ctx context.Context, hangups <-chan os.Signal, t *pki.TLS, log *slog.Logger) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-hangups:
			log.Info("reload: SIGHUP reads certificates again; other settings need a restart", "certificates", reloadTLS(t, log))
		}
	}
}

// reloadTLS says in a word what became of the certificates.
func reloadTLS(t *pki.TLS, log *slog.Logger) string {
	if t == nil {
		return "none"
	}
	switch changed, err := t.Reload(); {
	case err != nil:
		log.Warn("keeping the TLS certificates in use", "err", err)
		return "kept"
	case changed:
		return "new"
	default:
		return "unchanged"
	}
}
