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
	// maxKeys bounds the keys that a Logger remembers. When it is reached, the Logger forgets all
	// keys, so some messages are repeated early.
	maxKeys = 256
)

// A Logger logs at most one message a minute for each key. It is safe for concurrent use.
type Logger struct {
	log *slog.Logger

	mu   sync.Mutex // guards last
	last map[string]time.Time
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
	if t, ok := l.last[key]; ok && now.Sub(t) < interval {
		return false
	}
	if len(l.last) >= maxKeys {
		clear(l.last)
	}
	l.last[key] = now
	return true
}
