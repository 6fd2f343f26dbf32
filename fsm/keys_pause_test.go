package fsm

import (
	"errors"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

func pauseFor(key string, d clock.Millis) *PauseKey {
	return &PauseKey{Policy: "p", Key: key, Duration: d}
}

func TestPauseEndsAtTheLatestEnd(t *testing.T) {
	for _, definition := range []string{
		perDay, "strategy: gcra, limit: 100, period: 1h", "strategy: leakyBucket, limit: 100, period: 1s, maxDelay: 1s",
		perDay + ", windows: {minute: {limit: 10, period: 1m}}", "limit: 100, period: 1h, fairShare: true",
	} {
		t.Run(definition, func(t *testing.T) {
			j := newChangeJournal(t, definition)
			j.wantReason(strategy.ReasonNone, Part{Cost: 1})
			for _, tt := range []struct {
				duration, want clock.Millis
				changes        int
			}{{3000, 3000, 1}, {3000, 3000, 0}, {5000, 5000, 1}, {1000, 5000, 0}, {0, 5000, 0}} {
				out := j.apply(pauseFor("k", tt.duration))
				if out.Results[0].PausedUntil != j.now+tt.want || len(out.ChangedKeys) != tt.changes {
					t.Errorf("%+v at %d: got %+v", tt, j.now, out)
				}
			}
			j.pass(4999) // This also restores a snapshot.
			if d := j.wantReason(strategy.ReasonBlocked, Part{Cost: 1}); d.RetryAfter != 1 {
				t.Errorf("got %+v, want a retry after 1 ms", d)
			}
			j.pass(1)
			j.wantReason(strategy.ReasonNone, Part{Cost: 1})
			if n := j.m.keys.pauses.Len() + j.m.keys.records.Len(); n != 0 {
				t.Errorf("the pause has left %d records", n)
			}
		})
	}
}

func TestPauseBesideABlock(t *testing.T) {
	j := newChangeJournal(t, perDay)
	j.block("p", KeyRecord{BlockedUntil: j.now + 1000, BlockNote: "abuse"})
	j.must(pauseFor("k", 5000))
	j.must(&AdjustKey{Policy: "p", Key: "k", Kind: Reset})
	if s := j.statusOf("p"); s.Record.BlockedUntil != j.now+1000 || s.Record.BlockNote != "abuse" || s.PausedUntil != j.now+5000 {
		t.Errorf("got %+v, want the pause and the unchanged record", s)
	}
	j.pass(1000)
	if out := j.apply(&SetKeys{Policy: "p", Changes: []KeyChange{{Key: "k", Fields: FieldUnblock}}}); len(out.ChangedKeys) != 1 {
		t.Errorf("the unblock has reported %v", out.ChangedKeys)
	}
	j.pass(0)
	j.wantReason(strategy.ReasonNone, Part{Cost: 1})
}

func TestPauseSparesUnlimitedRequests(t *testing.T) {
	j := newChangeJournal(t, perDay+`, plans: {free: {limit: 5}}, patterns: {"k*": {unlimited: true}}`)
	pause := pauseFor("k", 1000)
	if _, ok := errors.AsType[*FieldError](j.apply(pause).Results[0].Err); !ok {
		t.Error("an unlimited key was paused")
	}
	pause.Requested = policy.Requested{Plan: "free"}
	j.must(pause)
	j.wantReason(strategy.ReasonBlocked, Part{Cost: 1, Requested: pause.Requested})
	j.wantReason(strategy.ReasonNone, Part{Cost: 1})
}

func TestPausesAreBounded(t *testing.T) {
	j := newChangeJournal(t, perDay+", maxKeys: 1, onMaxKeys: deny")
	wantNoRoom := func() {
		t.Helper()
		if err := j.apply(pauseFor("new", 1000)).Results[0].Err; !errors.Is(err, ErrExhausted) {
			t.Errorf("got %v, want %v", err, ErrExhausted)
		}
	}
	j.spend("first", 10)
	j.must(pauseFor("k", 1000))
	j.must(pauseFor("k", 2000))
	wantNoRoom()
	if j.m.isExemptFromMaxKeys(j.m.lookUpPolicy([]byte("p")), []byte("k")) {
		t.Error("a paused key is exempt from maxKeys")
	}
	j.pass(2000)
	j.wantReason(strategy.ReasonTooManyKeys, Part{Cost: 1})
	j.must(pauseFor("next", 1000))
	j.change(perDay)
	j.must(SetBounds{1})
	wantNoRoom()
}
