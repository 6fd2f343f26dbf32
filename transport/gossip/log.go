package gossip

import (
	"bytes"
	"log/slog"
	"strings"

	"github.com/tkcoord/tkcoord/internal/loglimit"
)

// logLevels maps the prefixes of memberlist's log lines to log levels. memberlist's errors become
// warnings, because they report lost packets and unreachable peers, which memberlist retries. Its
// info lines become debug lines, because the delegate logs joins and failures itself.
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

// logNoise lists the prefixes of memberlist warnings that are logged at level debug, because they
// are routine or because this package reports the event more clearly.
var logNoise = []string{
	"Refuting ",              // a suspicion about this node; occurs after each restart or pause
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
	// Leave the remote address out of the key, because its port differs for each connection.
	key, _, _ := strings.Cut(text, " from=")
	w.limited.Log(level, key, "memberlist", "text", text)
	return len(line), nil
}
