package jsonv1

import "github.com/tkcoord/tkcoord/api/tkcoordv1"

// Incomplete is one reason why the usage in a list of keys may be too low.
type Incomplete struct {
	Reason string `json:"reason" enum:"too_many_keys,forgotten,recovery,lost_region,fallback,shadow,assumed,unreported,reserved" doc:"Why."`

	Message string `json:"message" doc:"The same in English sentences. Its wording may change."`
	StartMs int64  `json:"start_ms,omitempty" doc:"From when usage may be missing, if the reason concerns all keys."`
	EndMs   int64  `json:"end_ms,omitempty" doc:"Until when usage may be missing, if the reason concerns all keys."`
	Keys    int64  `json:"keys,omitempty" doc:"How many of the listed keys the reason concerns, if it does not concern all."`
}

// IncompleteOf converts all. The result is not nil.
func IncompleteOf(all []*tkcoordv1.Incomplete) []Incomplete {
	out := make([]Incomplete, len(all))
	for i, x := range all {
		out[i] = Incomplete{Reason: x.Reason.Name(), Message: x.Message, StartMs: x.StartMs, EndMs: x.EndMs, Keys: x.Keys}
	}
	return out
}

// AssumedReleased is the answer to a release of assumed usage.
type AssumedReleased struct {
	Keys   int64  `json:"keys" doc:"The number of keys that get units back. Under several windows, it is the largest in any of them."`
	Units  int64  `json:"units" doc:"The sum of those units, which may be admitted a second time."`
	Sketch bool   `json:"sketch,omitempty" doc:"True if the keys in the sketch get back their estimates too. They are not counted here."`
	Risk   string `json:"risk,omitempty" doc:"What the release risks, in English sentences. Absent if there is nothing to release."`
}

// AssumedReleasedOf converts res, which must not be nil.
func AssumedReleasedOf(res *tkcoordv1.ReleaseAssumedResponse) AssumedReleased {
	return AssumedReleased{Keys: res.Keys, Units: res.Units, Sketch: res.Sketch, Risk: res.Risk}
}
