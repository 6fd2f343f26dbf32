package frontends

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// The reference decides and charges each request on arrival, as throttlekit.v1 does. Under a leaky
// bucket, the other front ends let a request wait in a queue, and decide it at its turn. The
// generator therefore gives them only those requests under a leaky bucket that fit at once.
// TestWaitingForATurn has written-out cases for the other requests, and package acceptance covers
// queues of several requests.

// waitsByDefault reports whether a front end lets q wait in a queue.
func waitsByDefault(via *frontEnd, q request) bool {
	return via.api != contractAPI && q.mode != incurred && q.has(func(p *policySpec) bool { return p.isLeaky() && !p.shadow })
}

// mayWait reports whether a front end lets q wait, and any limit of q delays or denies it now.
func (w *world) mayWait(via *frontEnd, q request) bool {
	return waitsByDefault(via, q) && slices.ContainsFunc(w.ref.testTogether(q.parts), func(t *trial) bool {
		return slices.ContainsFunc(t.byLimit, func(d decision) bool { return !d.Allowed || d.DelayMs > 0 })
	})
}

// The times of waitingCases, in ms.
const (
	pacedMaxDelay = 1500   // the longest wait in the leaky bucket
	chargeLead    = 50     // how long before its turn a waiting request is charged
	slowPeriod    = 10_000 // the time in which the GCRA limit admits one unit
)

// admittedAfter describes the admission of a request that has waited for the given number of ms.
func admittedAfter(ms int64) fields { return fields{"allowed": true, "reason": "", "delay_ms": ms} }

// deniedAtOnce describes the denial of a request that has not waited.
func deniedAtOnce(why reason, retryAfterMs int64) fields {
	return fields{"allowed": false, "reason": string(why), "retry_after_ms": retryAfterMs, "delay_ms": int64(0)}
}

// A waitingCase sends requests through a front end with a queue.
//
// The key paced is under a leaky bucket that drains one unit in 500 ms, or in 100 ms under proPlan.
// The key slow is under a GCRA limit of one unit in slowPeriod.
type waitingCase struct {
	*world
	tested      call
	paced, slow subject
}

// fill charges the empty bucket through throttlekit.v1, which takes no time.
func (c waitingCase) fill(cost int64, s subject) {
	c.expect(c.through(contractAPI), check(cost, s), admittedAfter(0))
}

// expectNextTurn fails the test unless the next unit of s has its turn in the given number of ms.
func (c waitingCase) expectNextTurn(s subject, ms int64) {
	c.expect(c.through(contractAPI), check(1, s), admittedAfter(ms))
}

var waitingCases = map[string]func(waitingCase){
	"a request waits for its turn, and is charged once": func(c waitingCase) {
		c.fill(2, c.paced)
		c.expect(c.tested, check(3, c.paced), admittedAfter(1000))
		c.expectNextTurn(c.paced, 1500)
	},
	"a request waits for a turn that is closer than the lead of its charge": func(c waitingCase) {
		c.fill(1, c.paced)
		c.sleep(470 * time.Millisecond)
		c.expect(c.tested, check(1, c.paced), admittedAfter(30))
		c.expectNextTurn(c.paced, 500)
	},
	"a request whose turn is beyond maxDelay is denied, and not charged": func(c waitingCase) {
		c.fill(4, c.paced)
		c.expect(c.tested, check(1, c.paced), deniedAtOnce(reasonLimit, 500))
		c.sleep(time.Second)
		c.expectNextTurn(c.paced, 1000)
	},
	"a cost beyond the whole queue is denied": func(c waitingCase) {
		c.expect(c.tested, check(5, c.paced), deniedAtOnce(reasonTooLarge, 0))
		c.expectNextTurn(c.paced, 0)
	},
	"a block that outlasts maxDelay denies a request": func(c waitingCase) {
		c.change(c.through(httpAPI), keyChange{action: blockAction, subject: c.paced, duration: 15 * time.Second})
		c.sleep(time.Second)
		c.expect(c.tested, check(1, c.paced), deniedAtOnce(reasonBlocked, 14_000))
	},
	"the bucket drains at the rate of another plan only from the time of the charge": func(c waitingCase) {
		c.fill(2, c.paced)
		c.expect(c.tested, check(1, c.paced), admittedAfter(1000))
		// The charge has left 1.1 units, of which 0.5 have drained in the 50 ms since then.
		c.expectNextTurn(subject{c.paced.keyID, proPlan}, 60)
	},
	"the units of a faster plan overfill the bucket, and drain in that plan's time": func(c waitingCase) {
		c.fill(9, subject{c.paced.keyID, proPlan})
		c.expect(c.tested, check(1, c.paced), admittedAfter(900))
	},
	"a stack waits for its bucket, and is charged under both limits": func(c waitingCase) {
		if q := check(1, c.paced, c.slow); c.tested.via.client.(charger).serves(q) {
			c.fill(2, c.paced)
			c.expect(c.tested, q, admittedAfter(1000))
			c.expect(c.through(contractAPI), check(1, c.slow), deniedAtOnce(reasonLimit, slowPeriod-chargeLead))
		}
	},
	"the retry time of a stack is shorter by the time that the retry may wait": func(c waitingCase) {
		if q := check(1, c.paced, c.slow); c.tested.via.client.(charger).serves(q) {
			c.fill(1, c.slow)
			c.expect(c.tested, q, deniedAtOnce(reasonLimit, slowPeriod-(pacedMaxDelay-chargeLead)))
			c.expectNextTurn(c.paced, 0)
		}
	},
	"a reservation waits for its bucket, and then holds its estimate": func(c waitingCase) {
		parts := []part{{subject: c.paced, cost: 1}, {subject: c.slow, cost: 1, estimate: true}}
		if q := (request{mode: reserve, parts: parts, ttl: time.Hour}); c.tested.via.client.(charger).serves(q) {
			c.fill(2, c.paced)
			c.expect(c.tested, q, admittedAfter(1000))
			c.expectNextTurn(c.paced, 500)
			c.expect(c.through(contractAPI), check(1, c.slow), fields{"allowed": false, "reason": string(reasonReserved)})
		}
	},
	"a request waits for its bucket if its alternative has no room": func(c waitingCase) {
		if q := (request{mode: anyOf, parts: check(1, c.slow, c.paced).parts}); c.tested.via.client.(charger).serves(q) {
			c.fill(1, c.slow)
			c.fill(2, c.paced)
			c.expect(c.tested, q, admittedAfter(1000))
			c.expectNextTurn(c.paced, 500)
		}
	},
	"a retry with an idempotency key neither waits nor is charged again": func(c waitingCase) {
		if c.tested.via.takesIdempotencyKeys() {
			c.tested.idempotencyKey = c.paced.key
			c.fill(2, c.paced)
			c.expect(c.tested, check(1, c.paced), admittedAfter(1000))
			c.expect(c.tested, check(1, c.paced), admittedAfter(0))
			c.expectNextTurn(c.paced, 500)
		}
	},
	"the SDK loses the response that gives a request its place in the queue": func(c waitingCase) {
		if c.tested.via.api == sdkAPI {
			c.tested.losesResponse = true
			fast := subject{c.paced.keyID, proPlan}
			c.fill(12, fast) // The turn comes after the time that world.run allows for the retry.
			c.expect(c.tested, check(1, fast), fields{"allowed": true})
			c.expectNextTurn(fast, 100)
		}
	},
}

func TestWaitingForATurn(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		paced := newPolicy("paced", leakyBucket, 4).withPeriod(leakyPeriod)
		slow := newPolicy("slow", gcra, 1).withPeriod(slowPeriod * time.Millisecond)
		paced.limits[0].planLimit = 20
		w, keys := newWorld(t, []*policySpec{paced, slow}, false), 0
		for _, name := range slices.Sorted(maps.Keys(waitingCases)) {
			w.history = nil
			w.logf("%s", name)
			for _, at := range []site{rootSite, eu} {
				for _, by := range []api{httpAPI, proxyAPI, sdkAPI, envoyAPI} {
					keys++
					under := func(p *policySpec) subject { return subject{keyID: keyID{p, fmt.Sprint("user", keys)}} }
					waitingCases[name](waitingCase{w, call{via: w.in(at, by)}, under(paced), under(slow)})
				}
			}
		}
	})
}
