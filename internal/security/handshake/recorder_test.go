package handshake

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestRepeatedFailureIsLoggedOnceAMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		r := NewRecorder(slog.New(slog.NewTextHandler(&log, nil)))
		for port := range 90 {
			r.Record(Failure{Listener: Envoy, Cause: Plaintext, Address: fmt.Sprint("192.0.2.1:", port)})
			time.Sleep(time.Second)
		}
		const second = `listener=envoy remote=192.0.2.1:60 name="" cause=plaintext`
		if strings.Count(log.String(), "\n") != 2 || !strings.Contains(log.String(), second) {
			t.Errorf("logged:\n%s", &log)
		}
		if all := r.Entries(); len(all) != 1 || all[0].Count != 90 || r.Count(Envoy, Plaintext) != 90 {
			t.Errorf("the entries are %+v", all)
		}
	})
}

// Many hosts that fail on one listener fill neither the memory nor the log, and do not hide the
// failures on another listener.
func TestFloodIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		r := NewRecorder(slog.New(slog.NewTextHandler(&log, nil)))
		r.Record(Failure{Listener: Envoy, Cause: Plaintext, Address: "192.0.2.1:1"})
		for host := range 1000 {
			r.Record(Failure{Listener: API, Cause: Other, Address: fmt.Sprintf("[2001:db8::%x]:1", host), Name: strings.Repeat("x", 9999)})
		}
		r.Record(Failure{Listener: Envoy, Cause: Expired, Address: "192.0.2.1:1"})
		lines, entries := strings.Count(log.String(), "\n"), len(r.Entries())
		if lines != logBurst+2 || log.Len() > 1000*lines || entries != maxEntries+2 || r.Count(API, Other) != 1000 {
			t.Errorf("%d log lines of %d bytes, %d entries, %d failures", lines, log.Len(), entries, r.Count(API, Other))
		}
	})
}
