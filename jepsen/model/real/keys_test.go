package real

import "testing"

// keyWorlds returns small worlds in which an operator changes the key. .ci/nightly explores larger ones.
func keyWorlds() map[string]World {
	small := func(limit, changes int, actions ...string) World {
		w := Keys()
		w.Limit, w.KeyChanges, w.KeyActions = limit, changes, actions
		return w
	}
	restored := small(1, 1, "block")
	restored.Faults = Faults{Duplicates: 1, Restores: 1, Any: 1}
	tokens := small(1, 1, "limit=2", "topup=1", "block", "reset-now")
	tokens.Traffic, tokens.Returns = []string{"blocks"}, 1
	writtenOff := small(1, 1, "reset", "refund=1")
	// A session ends after one tick, its lease after two, and the window after three.
	writtenOff.Idle, writtenOff.MaxLeaseTTL, writtenOff.Length = 1, 1900, 3000
	// A process dies, and the session of its successor outlasts the leases of both.
	replaced := small(2, 0, "reset")
	replaced.Idle, replaced.Faults = 1000, Faults{Deaths: 1, Any: 1}
	worlds := map[string]World{
		"replaced":    replaced,
		"written off": writtenOff,
		"raised":      small(1, 1, "limit=2", "topup=1"),
		"lowered":     small(2, 1, "limit=1"),
		"blocked":     restored,
		"forgiven":    small(1, 2, "reset", "refund=2"),
		"tokens":      tokens,
	}
	for _, name := range bucketStrategies {
		w := Buckets()
		w.Strategy, w.Any, w.KeyChanges = name, 0, 2
		worlds[string(name)] = w
	}
	return worlds
}

// In every run, the key is admitted at most its adjusted limit, and is denied only when it has had that much.
func TestKeys(t *testing.T) {
	for name, w := range keyWorlds() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			res := explore(t, w, nil)
			if res.Violation != nil || !res.Complete() {
				t.Errorf("%v\n%v", res, res.Violation)
			}
			t.Log(res)
		})
	}
}
