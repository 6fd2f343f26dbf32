// Package gather decides how long a batch of calls waits for further calls.
//
// A log entry or a relayed batch has a high fixed cost. Callers that send their next call as soon as they have a response
// fall into groups that take turns, because each group arrives while the batch of another one is in flight. If the next batch
// waits until the callers that were just answered are back, the groups merge, and all of them pay the fixed cost together.
// MySQL and PostgreSQL delay a group commit for the same reason, but by a fixed time.
package gather

import "time"

// enoughCalls is the size of a batch whose fixed cost no longer matters.
const enoughCalls = 256

// A Forecast counts the callers that have been answered and are expected to call again. It is not safe for
// concurrent use.
type Forecast struct {
	// MinCallers is the number of answered callers below which nobody waits for them. Fewer calls cost little in any case,
	// and probably arrive at random times, so waiting would only delay them.
	MinCallers int

	// answered callers have got a response, and returned calls have arrived since the first of those responses.
	answered, returned int
	// until is when the callers that have not returned are no longer expected.
	until time.Time
}

// Answer records that n callers are about to get their responses, and expects them back within patience from now.
//
// patience should be of the order of the time that their batch took. A caller that needs much longer loses less by taking the
// next batch than all others lose by waiting.
func (f *Forecast) Answer(n int, now time.Time, patience time.Duration) {
	if n == 0 {
		return
	}
	if !now.Before(f.until) || f.returned >= f.answered {
		f.answered, f.returned = 0, 0
	}
	f.answered += n
	f.until = now.Add(patience)
}

// Arrive records a call.
func (f *Forecast) Arrive() { f.returned++ }

// Deadline returns the time until which a batch that has the given number of calls should wait for more. It returns the zero
// time if the batch should not wait.
func (f *Forecast) Deadline(calls int) time.Time {
	if f.answered < f.MinCallers || f.returned >= f.answered || calls >= enoughCalls {
		return time.Time{}
	}
	return f.until
}
