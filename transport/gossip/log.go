package gossip

import (
	"bytes"
	"log/slog"
	"strings"

	"github.com/tkcoord/tkcoord/transport/internal/loglimit"
)

// logLevels maps the marks in memberlist's lines. Nobody has to act on what
// it calls errors: they are lost packets and peers that went away, and it tries
// again. Joins and failures of nodes are logged from its events instead.
var logLevels = []struct {
	mark  string
	level slog.Level
}{
	{"[DEBUG]", slog.LevelDebug},
	{"[INFO]", slog.LevelDebug},
	{"[WARN]", slog.LevelWarn},
	{"[ERR]", slog.LevelWarn},
	{"[ERROR]", slog.LevelWarn},
	{"Err:", slog.LevelWarn},
}

// logNoise are warnings that are normal, or that this package reports itself
// in clearer words.
var logNoise = []string{
	"Refuting ",              // of a message about ourselves, after each restart or pause
	"ignoring alive message", // see refuse
	"Conflicting address",    // see NotifyConflict
}

// logWriter passes memberlist's log lines on to a slog.Logger. It is the
// output of the log.Logger that memberlist is given: one Write is one line.
type logWriter struct {
	log     *slog.Logger
	limited *loglimit.Logger
}

func (w logWriter) Write(line []byte) (int, error) {
	text := string(bytes.TrimSpace(line))
	level := slog.LevelDebug
	for _, l := range logLevels {
		if rest, ok := strings.CutPrefix(text, l.mark); ok {
			text, level = strings.TrimPrefix(strings.TrimSpace(rest), "memberlist: "), l.level
			break
		}
	}
	for _, n := range logNoise {
		if strings.HasPrefix(text, n) {
			level = slog.LevelDebug
		}
	}
	if level == slog.LevelDebug {
		w.log.Debug("memberlist", "text", text)
		return len(line), nil
	}
	// Ports of connections would make each line new.
	key, _, _ := strings.Cut(text, " from=")
	w.limited.Log(level, key, "memberlist", "text", text)
	return len(line), nil
}
