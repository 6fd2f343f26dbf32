// Package loglimit keeps recurring messages from flooding the log. Raft and gossip retry several
// times a second, so one unreachable peer would otherwise cause thousands of equal lines.
package loglimit

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

const (
	// interval is the shortest time between two messages with the same key.
	interval = time.Minute
	// maxKeys bounds the keys that a Logger remembers. It thereby also bounds the messages of one
	// interval, because a peer can choose a part of some keys. Messages beyond it are dropped.
	maxKeys = 256
)

// A Logger logs at most one message a minute for each key. It is safe for concurrent use.
type Logger struct {
	log *slog.Logger

	mu   sync.Mutex // guards the fields below
	last map[string]time.Time
	// order has the keys of last, oldest first.
	order []string
}

// New returns a Logger that writes to log.
func New(log *slog.Logger) *Logger {
	return &Logger{log: log, last: map[string]time.Time{}}
}

// Log logs msg if [Logger.Allow] permits a message with this key.
func (l *Logger) Log(level slog.Level, key, msg string, args ...any) {
	if l.Allow(key) {
		l.log.Log(context.Background(), level, msg, args...)
	}
}

// Allow reports whether a message with this key may be logged now. If so, it counts the message as
// logged.
func (l *Logger) Allow(key string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	for len(l.order) > 0 && now.Sub(l.last[l.order[0]]) >= interval {
		delete(l.last, l.order[0])
		l.order = l.order[1:]
	}
	if _, logged := l.last[key]; logged || len(l.last) >= maxKeys {
		return false
	}
	l.order = append(l.order, key)
	l.last[key] = now
	return true
}
