package edge

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A denial that the cluster may have decided before a change of its key is not repeated, whenever it arrives.
func TestDenialFromBeforeAKeyChangeIsNotRepeated(t *testing.T) {
	notices := map[string]*tkcoordv1.WatchResponse{
		"the key":  {KeyNotices: []*tkcoordv1.KeyNotice{{Policy: "p", Key: "k"}}},
		"all keys": {KeyNotices: []*tkcoordv1.KeyNotice{{Policy: "p", AllKeys: true}}},
		"missed":   {KeyNoticesMissed: true},
	}
	for name, notice := range notices {
		synctest.Test(t, func(t *testing.T) {
			cfg := DefaultConfig()
			cfg.exchange = func(context.Context, *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
				return nil, errors.ErrUnsupported
			}
			_, s, err := newSteps(cfg, 1)
			if err != nil {
				t.Fatal(err)
			}
			// check expects a strict check, and returns a function that denies it with a denial of the given age.
			check := func(after string) (deny func(ageMs uint32)) {
				t.Helper()
				time.Sleep(10 * time.Millisecond)
				c := s.Check("p", "k", 1, func(bool, Reason, error) {})
				if c == nil {
					t.Fatalf("%s: the edge has repeated a denial %s", name, after)
				}
				return func(ageMs uint32) {
					d := &throttlekitv1.Decision{Reason: throttlekitv1.Reason_REASON_LIMIT, Limit: 1, RetryAfterMs: 60_000}
					c.Complete(&tkcoordv1.BatchResult{Response: &tkcoordv1.ChargeResponse{Decision: d}, CacheAgeMs: ageMs}, nil)
				}
			}
			check("at the start")(0)
			s.Notify(notice)
			deny := check("that arrived before the notice")
			s.Notify(notice)
			deny(0)
			check("that was in flight during the notice")(20)
			check("from the cache of a node that lags")(0)
			if s.Check("p", "k", 1, func(bool, Reason, error) {}) != nil {
				t.Errorf("%s: a denial from after the notice is not repeated", name)
			}
		})
	}
}
