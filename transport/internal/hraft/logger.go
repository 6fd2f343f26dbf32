package hraft

import (
	"context"
	"fmt"
	"io"
	"log/slog"

	"github.com/hashicorp/go-hclog"

	"github.com/tkcoord/tkcoord/internal/loglimit"
)

// NewLogger returns a logger for hashicorp/raft that forwards all messages to log. The hclog
// logger's own output is disabled, and an intercepting sink receives each message together with its
// implied arguments.
func NewLogger(log *slog.Logger) hclog.Logger {
	l := hclog.NewInterceptLogger(&hclog.LoggerOptions{Level: hclog.Off, Output: io.Discard})
	l.RegisterSink(raftSink{log, loglimit.New(log)})
	return l
}

type raftSink struct {
	log     *slog.Logger
	limited *loglimit.Logger
}

// routine lists Raft's warnings about normal events. They are logged at level debug.
var routine = map[string]bool{
	// Raft logs these for each failed attempt to reach a peer, up to ten times a second. Package
	// membership logs the start and the end of the outage instead.
	"failed to heartbeat to":                  true,
	"failed to appendEntries to":              true,
	"failed to pipeline appendEntries":        true,
	"failed to start pipeline replication to": true,
	"failed to contact":                       true,
	// Raft logs these while a node is new or catching up. A waiting node logs its own explanation.
	"no known peers, aborting election":                   true,
	"not part of stable configuration, aborting election": true,
	"heartbeat timeout reached, not part of a stable configuration or a non-voter, not triggering a leader election": true,
	"failed to get previous log":                 true,
	"appendEntries rejected, sending older logs": true,
	// Raft logs these after a leadership transfer and when a connection is closed.
	"peer has newer term, stopping replication": true,
	"failed to decode incoming command":         true,
}

// peerAttrs lists the attributes of Raft's log messages that name a peer.
var peerAttrs = map[string]bool{"target": true, "from": true, "candidate": true, "peer": true}

// raftLevel maps Raft's log levels to slog's. Raft logs errors for failures that it retries by
// itself, such as an unreachable peer. They need no action, so they become warnings. Package store
// reports failures of the stores.
var raftLevel = map[hclog.Level]slog.Level{
	hclog.Trace: slog.LevelDebug,
	hclog.Debug: slog.LevelDebug,
	hclog.Info:  slog.LevelInfo,
	hclog.Warn:  slog.LevelWarn,
	hclog.Error: slog.LevelWarn,
}

// Accept implements hclog.SinkAdapter.
func (s raftSink) Accept(_ string, level hclog.Level, msg string, args ...any) {
	l := raftLevel[level]
	if routine[msg] {
		l = slog.LevelDebug
	}
	if !s.log.Enabled(context.Background(), l) {
		return
	}
	key := msg
	for i, a := range args {
		if i%2 == 1 {
			if k, _ := args[i-1].(string); peerAttrs[k] {
				key += fmt.Sprint(" ", a)
			}
		}
		if f, ok := a.(hclog.Format); ok { // made by hclog.Fmt: a format and its operands
			args[i] = fmt.Sprintf(f[0].(string), f[1:]...)
		}
	}
	if l == slog.LevelWarn && !s.limited.Allow(key) { // for example, at each election on a partitioned node
		l = slog.LevelDebug
	}
	s.log.Log(context.Background(), l, msg, args...)
}

// LowerToDebug returns a logger that passes its records on to log, and lowers those up to the level highest to the level debug.
func LowerToDebug(log *slog.Logger, highest slog.Level) *slog.Logger {
	return slog.New(loweringHandler{log.Handler(), highest})
}

// A loweringHandler implements LowerToDebug.
type loweringHandler struct {
	next    slog.Handler
	highest slog.Level
}

func (h loweringHandler) lower(level slog.Level) slog.Level {
	if level <= h.highest {
		return slog.LevelDebug
	}
	return level
}

func (h loweringHandler) Enabled(ctx context.Context, level slog.Level) bool {
	return h.next.Enabled(ctx, h.lower(level))
}

func (h loweringHandler) Handle(ctx context.Context, r slog.Record) error {
	r.Level = h.lower(r.Level)
	return h.next.Handle(ctx, r)
}

func (h loweringHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return loweringHandler{h.next.WithAttrs(attrs), h.highest}
}

func (h loweringHandler) WithGroup(name string) slog.Handler {
	return loweringHandler{h.next.WithGroup(name), h.highest}
}
