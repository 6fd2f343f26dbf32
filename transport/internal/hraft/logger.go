package hraft

import (
	"context"
	"fmt"
	"io"
	"log/slog"

	"github.com/hashicorp/go-hclog"

	"github.com/tkcoord/tkcoord/transport/internal/loglimit"
)

// NewLogger returns a logger for hashicorp/raft that passes everything on to log. The
// logger's own output is switched off; an intercepting sink, which hclog gives
// every message and all implied arguments, does the work.
func NewLogger(log *slog.Logger) hclog.Logger {
	l := hclog.NewInterceptLogger(&hclog.LoggerOptions{Level: hclog.Off, Output: io.Discard})
	l.RegisterSink(raftSink{log, loglimit.New(log)})
	return l
}

type raftSink struct {
	log     *slog.Logger
	limited *loglimit.Logger
}

// routine are warnings of raft about normal events. They are logged at level debug.
var routine = map[string]bool{
	// About each attempt to reach a peer, up to ten a second. The leader tells when a peer
	// went away and came back, see package membership.
	"failed to heartbeat to":                  true,
	"failed to appendEntries to":              true,
	"failed to pipeline appendEntries":        true,
	"failed to start pipeline replication to": true,
	"failed to contact":                       true,
	// About a node that is new, or was away: it waits, which it says itself, or gets what
	// it lacks.
	"no known peers, aborting election":                   true,
	"not part of stable configuration, aborting election": true,
	"heartbeat timeout reached, not part of a stable configuration or a non-voter, not triggering a leader election": true,
	"failed to get previous log":                 true,
	"appendEntries rejected, sending older logs": true,
	// About a leader that handed over, and a connection that was closed.
	"peer has newer term, stopping replication": true,
	"failed to decode incoming command":         true,
}

// peerAttrs are the attributes of raft's log lines that name a peer.
var peerAttrs = map[string]bool{"target": true, "from": true, "candidate": true, "peer": true}

// raftLevel maps raft's levels to ours. Raft logs as errors what it will try
// again by itself, such as a peer that does not answer. Nobody has to act on
// these, so they are warnings here. Failures of the stores are reported by
// package store.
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
	if l == slog.LevelWarn && !s.limited.Allow(key) { // as at each election of a node that is cut off
		l = slog.LevelDebug
	}
	s.log.Log(context.Background(), l, msg, args...)
}
