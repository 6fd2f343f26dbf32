package cli

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"

	"github.com/tkcoord/tkcoord/server"
)

// A serviceManager sends the state of a node or an edge to systemd, as sd_notify(3) describes. It sends nothing
// unless systemd has started the process with Type=notify.
type serviceManager struct {
	log *slog.Logger

	mu sync.Mutex // guards isActive, and orders the messages that depend on it
	// isActive is true from the end of the node's startup until the node begins to stop.
	isActive bool
}

// stopTimeout is how long a node may take to stop after its shutdown delay.
const stopTimeout = 30 * time.Second

// statusInterval is how often the status line of the service is compared with the node's conditions.
const statusInterval = time.Second

// followNode reports the end of the node's startup and each change of its conditions, until ctx ends.
// It then reports that the node is stopping, and asks for the time that this takes with the given shutdown delay.
func (m *serviceManager) followNode(ctx context.Context, s *server.Server, shutdownDelay time.Duration) {
	m.follow(ctx, shutdownDelay, s.Node().AwaitStartup, func() string { return s.Services().ServiceHealth().Explain() })
}

// followEdge is like followNode for an edge, which has started as soon as it listens, even if its cluster is down.
func (m *serviceManager) followEdge(ctx context.Context, e *server.Edge, shutdownDelay time.Duration) {
	m.follow(ctx, shutdownDelay, func(context.Context) error { return nil }, func() string {
		if err := e.CheckReady(); err != nil {
			return "not ready: " + err.Error()
		}
		return ""
	})
}

// follow implements followNode and followEdge. explain returns what is wrong with the process, or "".
func (m *serviceManager) follow(
	ctx context.Context, shutdownDelay time.Duration, awaitStartup func(context.Context) error, explain func() string,
) {
	if os.Getenv("NOTIFY_SOCKET") == "" {
		return
	}
	needed := (shutdownDelay + stopTimeout).Microseconds()
	defer m.setActive(false, fmt.Sprintf("%s\nEXTEND_TIMEOUT_USEC=%d\nSTATUS=stopping", daemon.SdNotifyStopping, needed))
	var awaiting sync.WaitGroup
	defer awaiting.Wait()
	started := make(chan error, 1)
	awaiting.Go(func() { started <- awaitStartup(ctx) })
	ticker := time.NewTicker(statusInterval)
	defer ticker.Stop()
	status := func() string { return "STATUS=" + oneLine(cmp.Or(explain(), "serving")) }
	for sent := ""; ; {
		select {
		case <-ctx.Done():
			return
		case err := <-started:
			if err != nil {
				return
			}
			sent = status()
			m.setActive(true, daemon.SdNotifyReady+"\n"+sent)
		case <-ticker.C:
			if now := status(); now != sent {
				sent = now
				m.send(sent)
			}
		}
	}
}

func (m *serviceManager) setActive(active bool, message string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.isActive = active
	m.send(message)
}

// reportReload calls reload, and reports its beginning and its end. It reports nothing while the node
// starts or stops, because systemd would take the end of the reload for the end of the startup.
func (m *serviceManager) reportReload(reload func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.isActive {
		m.send(daemon.SdNotifyReloading + "\n" + daemon.SdNotifyMonotonicUsec())
		defer m.send(daemon.SdNotifyReady)
	}
	reload()
}

func (m *serviceManager) send(message string) {
	if _, err := daemon.SdNotify(false, message); err != nil {
		m.log.Warn("systemd was not notified", "message", message, "err", err)
	}
}
