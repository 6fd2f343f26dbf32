package gossip

import (
	"bytes"
	"log/slog"
	"strings"

	"github.com/tkcoord/tkcoord/internal/loglimit"
	"github.com/tkcoord/tkcoord/internal/security/handshake"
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

// handshakeFailures lists the texts by which memberlist reports gossip that it cannot accept. It has
// no other way to report that.
var handshakeFailures = []struct {
	text  string
	cause handshake.Cause
}{
	{"Decrypt packet failed", handshake.WrongKey},
	{"no installed keys could decrypt", handshake.WrongKey},
	{"encryption is not configured", handshake.WrongKey},
	{"remote state is not encrypted", handshake.WrongKey},
	{"with unacceptable label", handshake.WrongCluster},
}

// logWriter passes memberlist's log lines on to a slog.Logger. It is the
// output of the log.Logger that memberlist is given: one Write is one line.
type logWriter struct {
	log        *slog.Logger
	limited    *loglimit.Logger
	handshakes *handshake.Recorder // may be nil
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
	key, remote, inbound := strings.Cut(text, " from=")
	for _, f := range handshakeFailures {
		// Port scans and TCP probes have no label, and come from no other cluster.
		if inbound && w.handshakes != nil && strings.Contains(key, f.text) && !strings.Contains(key, `label ""`) {
			w.handshakes.Record(handshake.Failure{Listener: handshake.Gossip, Cause: f.cause, Address: remote, Detail: key})
			return len(line), nil
		}
	}
	w.limited.Log(level, key, "memberlist", "text", text)
	return len(line), nil
}
