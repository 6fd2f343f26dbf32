package decisionlog

import (
	"bytes"
	"errors"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

var check = edge.Event{
	Time: time.UnixMilli(1_767_225_600_000), Operation: edge.OpCheck, Parts: []edge.EventPart{{Policy: "api", Key: "ann\n", Cost: 2}},
	Decision: edge.Decision{Reason: edge.ReasonLimit, Source: edge.FromExchange}, Err: errors.New("about ann"),
}

const checkLine = `{"time":"2026-01-01T00:00:00.000Z","op":"check","policy":"api","key":"ann\n","cost":2,"allowed":false,` +
	`"reason":"LIMIT","source":"exchange"}` + "\n"

type writerFunc func([]byte) (int, error)

func (f writerFunc) Write(p []byte) (int, error) { return f(p) }

func TestPseudonyms(t *testing.T) {
	var log bytes.Buffer
	r := New(&log, Options{Secret: []byte("secret")})
	ev := check
	ev.ReservationID = "ann's reservation"
	r.Record(ev)
	if err := r.Close(); err != nil {
		t.Fatal(err)
	}
	if got := log.String(); strings.Contains(got, "ann") || !strings.Contains(got, edge.Pseudonym([]byte("secret"), "ann\n")) {
		t.Errorf("got %s, want the key's pseudonym and no trace of the key", got)
	}
}

// Record returns while the writer is stuck, and the log accounts for every decision.
func TestStuckWriter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		resume := make(chan struct{})
		r := New(writerFunc(func(p []byte) (int, error) { <-resume; return log.Write(p) }), Options{Buffer: 3})
		r.Record(check)
		synctest.Wait()
		for range 10 {
			r.Record(check)
		}
		close(resume)
		err := r.Close()
		r.Record(check)
		want := strings.Repeat(checkLine, 4) + `{"op":"dropped","count":7}` + "\n"
		if err != nil || log.String() != want || r.Dropped() != 8 {
			t.Errorf("got %v, %d dropped and\n%swant 8 dropped and\n%s", err, r.Dropped(), &log, want)
		}
	})
}

// A write that fails within a line spoils only that line.
func TestFailedWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		r := New(writerFunc(func(p []byte) (int, error) {
			if log.Len() == 0 {
				log.Write(p[:5])
				return 5, io.ErrShortWrite
			}
			return log.Write(p)
		}), Options{})
		for range 2 {
			r.Record(check)
			synctest.Wait()
		}
		want := checkLine[:5] + "\n" + checkLine + `{"op":"dropped","count":1}` + "\n"
		if err := r.Close(); !errors.Is(err, io.ErrShortWrite) || log.String() != want {
			t.Errorf("got %v and\n%swant the writer's error and\n%s", err, &log, want)
		}
	})
}
