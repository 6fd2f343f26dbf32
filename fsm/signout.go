package fsm

import (
	"slices"

	"github.com/tkcoord/tkcoord/internal/bound"
)

// SignOut is the command that ends all sessions that a caller has in the web console. A session is a cookie, which carries the
// result of Machine.SessionEpoch from the time of its sign-in, and is valid only while that result stays the same.
type SignOut struct {
	// Caller has 1 to bound.MaxOwnerLen bytes.
	Caller bound.Owner
}

// maxSignOuts bounds the callers whose latest SignOut is remembered.
const maxSignOuts = 1024

// A signOut is the latest SignOut of a caller, and the index of its log entry.
type signOut struct {
	caller bound.Owner
	index  uint64
}

func (SignOut) kind() Kind { return KindSignOut }

// Validate returns an error if the caller is out of range.
func (c SignOut) Validate() error {
	if c.Caller == "" || len(c.Caller) > bound.MaxOwnerLen {
		return fieldError("caller", abbreviate(string(c.Caller)), "1 to %d bytes", bound.MaxOwnerLen)
	}
	return nil
}

func (c SignOut) append(b []byte) []byte { return appendString(b, string(c.Caller)) }

func (r *reader) signOut() SignOut { return SignOut{bound.Owner(r.string(bound.MaxOwnerLen))} }

func (m *Machine) applySignOut(c SignOut) Result {
	others := slices.DeleteFunc(slices.Clone(m.signOuts), func(s signOut) bool { return s.caller == c.Caller })
	m.signOuts = appendBounded(others, signOut{c.Caller, m.index}, maxSignOuts)
	return Result{}
}

// SessionEpoch returns a value that changes when the caller signs out, and after a recovery, which may have lost a SignOut. It never
// returns to an earlier value. Once more than maxSignOuts callers have signed out, it also changes at other times.
func (m *Machine) SessionEpoch(caller bound.Owner) (epoch [2]uint64) {
	epoch[0] = m.Generation()
	if i := slices.IndexFunc(m.signOuts, func(s signOut) bool { return s.caller == caller }); i >= 0 {
		epoch[1] = m.signOuts[i].index
	} else if len(m.signOuts) == maxSignOuts { // The caller may have been dropped from the list.
		epoch[1] = m.signOuts[0].index
	}
	return epoch
}

// appendSignOuts appends all as an optional field.
func appendSignOuts(b []byte, tag fieldTag, all []signOut) []byte {
	if len(all) == 0 {
		return b
	}
	return appendStructs(appendFlagField(b, tag, true), all, func(b []byte, s *signOut) []byte {
		return appendNumbers(appendString(b, string(s.caller)), s.index)
	})
}

func (r *reader) signOuts(tag fieldTag) []signOut {
	if !r.hasField(tag) {
		return nil
	}
	return readStructs(r, maxSignOuts, func(r *reader) signOut { return signOut{r.signOut().Caller, r.uvarint()} })
}
