package cli

import (
	"context"
	"log/slog"
	"os"
	"os/signal"
	"syscall"

	"github.com/tkcoord/tkcoord/internal/pki"
)

// handleDaemonSignals keeps SIGPIPE and SIGHUP from terminating the process. SIGPIPE, which arrives
// when the reader of the log has exited, is ignored. SIGHUP, which conventionally asks a daemon to
// reload its files, is delivered on hangups until stop is called.
func handleDaemonSignals() (hangups <-chan os.Signal, stop func()) {
	c := make(chan os.Signal, 1)
	signal.Notify(c, syscall.SIGHUP)
	signal.Ignore(syscall.SIGPIPE)
	return c, func() { signal.Stop(c) }
}

// reloadOnHangup reloads the certificates at each SIGHUP until ctx is done.
func reloadOnHangup(ctx context.Context, hangups <-chan os.Signal, t *pki.TLS, manager *serviceManager, log *slog.Logger) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-hangups:
			manager.reportReload(func() {
				log.Info("reload: SIGHUP reads certificates again; other settings need a restart", "certificates", reloadTLS(t, log))
			})
		}
	}
}

// reloadTLS reloads the certificates and returns one word for the log that describes the result.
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
