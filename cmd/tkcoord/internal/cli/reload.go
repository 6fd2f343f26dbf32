package cli

import (
	"context"
	"log/slog"
	"os"
	"os/signal"
	"sync/atomic"
	"syscall"

	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/security/secretfile"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/service"
)

// listSecretFiles returns the files that the node reloads, apart from those that server.Config has fields for. The same checks
// decide whether a node starts, and whether a running node reports a file as invalid.
func (o *serveOptions) listSecretFiles() (files []service.ReloadedFile) {
	quiet := slog.New(slog.DiscardHandler)
	add := func(flag, path string, open func(path string) (any, error)) {
		check := func() error {
			_, err := open(path)
			return err
		}
		if path != "" {
			files = append(files, service.ReloadedFile{Flag: flag, Check: secretfile.NewChecker(path, check).Read})
		}
	}
	add("gossip-key-file", o.access.gossipKeyFile, func(path string) (any, error) { return openGossipKeys("", path, quiet) })
	add("fleet-secret-file", o.access.fleetSecretFile, func(path string) (any, error) { return openSecrets("", path, quiet) })
	add("monitor-secret-file", o.access.monitorSecretFile, func(path string) (any, error) { return openSecrets("", path, quiet) })
	if len(o.parent.addresses) > 0 {
		add("parent-token-file", o.parent.tokenFile, func(path string) (any, error) { return secretfile.OpenToken(path, quiet) })
		add("parent-ca", o.parent.ca, func(path string) (any, error) { return pki.ReadPool(path) })
	}
	return files
}

// handleDaemonSignals keeps SIGPIPE and SIGHUP from terminating the process. SIGPIPE, which arrives
// when the reader of the log has exited, is ignored. SIGHUP, which conventionally asks a daemon to
// reload its files, is delivered on hangups until stop is called.
func handleDaemonSignals() (hangups <-chan os.Signal, stop func()) {
	c := make(chan os.Signal, 1)
	signal.Notify(c, syscall.SIGHUP)
	signal.Ignore(syscall.SIGPIPE)
	return c, func() { signal.Stop(c) }
}

// reloadOnHangup reloads the certificates and the policy file at each SIGHUP until ctx is done.
func reloadOnHangup(ctx context.Context, hangups <-chan os.Signal, s *server.Server, manager *serviceManager, log *slog.Logger) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-hangups:
			manager.reportReload(func() {
				log.Info("reload: SIGHUP reads certificates and the file of --policies again; other settings need a restart",
					"certificates", reloadTLS(s.Node().TLS(), log))
				s.ReloadPolicies(ctx)
			})
		}
	}
}

// reloadTLS reloads the certificates and returns one word for the log that describes the result.
func reloadTLS(t *pki.TLS, log *slog.Logger) string {
	if t == nil {
		return "none"
	}
	var changed atomic.Bool
	// A read that blocks must not keep the node from stopping.
	err := secretfile.NewChecker("the TLS files", func() error {
		isNew, err := t.Reload()
		changed.Store(isNew)
		return err
	}).Read()
	switch {
	case err != nil:
		log.Warn("keeping the TLS certificates in use", "err", err)
		return "kept"
	case changed.Load():
		return "new"
	default:
		return "unchanged"
	}
}
