package edge

import (
	"context"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// An IncompleteError follows the last key of a list of [KeysWithPrevious] if the usage in that list may be too low. All keys have been
// listed, so a caller that accepts the reasons can go on.
type IncompleteError struct{ Reasons []Incomplete }

// Incomplete is one reason why the usage in a list of keys may be too low.
type Incomplete struct {
	// Reason is "too_many_keys", "forgotten", "recovery", "lost_region", "fallback" or "shadow" if usage of any key may be missing
	// between Start and End. It is "assumed", "unreported" or "reserved" if that many Keys have a [PreviousPeriod] that says so.
	Reason     string
	Start, End time.Time
	Keys       int64
	// Message says the same in English sentences. Its wording may change.
	Message string
}

func (e *IncompleteError) Error() string {
	messages := make([]string, len(e.Reasons))
	for i, x := range e.Reasons {
		messages[i] = x.Message
	}
	return "the listed usage is incomplete: " + strings.Join(messages, " ")
}

func newIncompleteError(all []*tkcoordv1.Incomplete) *IncompleteError {
	e := new(IncompleteError)
	for _, x := range all {
		e.Reasons = append(e.Reasons, Incomplete{x.Reason.Name(), timeOfMillis(x.StartMs), timeOfMillis(x.EndMs), x.Keys, x.Message})
	}
	return e
}

// ReleaseOptions are the options of [Keys.ReleaseAssumed].
type ReleaseOptions struct {
	// DryRun is true to find out what would be released, without releasing it.
	DryRun bool
}

// AssumedReleased is the result of [Keys.ReleaseAssumed].
type AssumedReleased struct {
	// Keys is the number of keys that get units back, and Units is their sum. Under several windows, each is the largest
	// number in any of them.
	Keys, Units int64
	// Sketch is true if the keys in the sketch get back their estimates too, which Keys and Units do not include.
	Sketch bool
	// Risk says in English sentences what the release risks. It is empty if there is nothing to release.
	Risk string
}

// ReleaseAssumed gives all keys of a policy back their [KeyStatus.Assumed] units. Those that were in fact admitted can then be admitted a
// second time. The call needs the role operator, and is safe to repeat. It fails with [ErrUnsupported] if the keys have no fixed windows of
// their own.
func (k *Keys) ReleaseAssumed(ctx context.Context, policy string, o ReleaseOptions) (AssumedReleased, error) {
	req := &tkcoordv1.ReleaseAssumedRequest{Policy: policy, ValidateOnly: o.DryRun}
	res, err := callKeys(ctx, k, policy, req, tkcoordv1.KeysClient.ReleaseAssumed)
	return AssumedReleased{res.GetKeys(), res.GetUnits(), res.GetSketch(), res.GetRisk()}, err
}
