package escrow

import (
	"encoding/binary"
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// allotments holds the accounts of a ledger's holders other than the first. A lookup takes
// constant time: a short list is searched, and a long one has an index.
type allotments struct {
	list []holderAccount
	// index maps a holder to its position in list. It is nil while the list is short.
	index map[HolderID]int32
}

type holderAccount struct {
	holder HolderID
	account
}

// An account is a ledger's record of one holder.
type account struct {
	Allotment
	// expected is the holder's expected demand for the window; see Ledger.SetExpected.
	expected Credits
	// leaseEnd is the result of Ledger.LeaseEnd.
	leaseEnd packedInstant
	status   HolderStatus
}

// A packedInstant is a time in [0, clock.MaxInstant]. It has seven bytes, so that it fits into the padding of an account.
type packedInstant [7]byte

func (p *packedInstant) get() Millis {
	var all [8]byte
	copy(all[:], p[:])
	return Millis(binary.LittleEndian.Uint64(all[:]))
}

// set stores t, or clock.MaxInstant if t is later.
func (p *packedInstant) set(t Millis) {
	var all [8]byte
	binary.LittleEndian.PutUint64(all[:], uint64(min(t, clock.MaxInstant)))
	copy(p[:], all[:])
}

// minIndexedLen is the list length from which a map lookup is faster than a linear search.
const minIndexedLen = 12

func (r *allotments) find(h HolderID) *account {
	if r.index != nil {
		if i, ok := r.index[h]; ok {
			return &r.list[i].account
		}
		return nil
	}
	for i := range r.list {
		if r.list[i].holder == h {
			return &r.list[i].account
		}
	}
	return nil
}

// add appends an empty account for h, which must not be present.
func (r *allotments) add(h HolderID) *account {
	r.list = append(r.list, holderAccount{holder: h})
	if r.index != nil {
		r.index[h] = int32(len(r.list) - 1)
	} else {
		r.buildIndex()
	}
	return &r.list[len(r.list)-1].account
}

// buildIndex replaces the index by one that suits the present length of the list.
func (r *allotments) buildIndex() {
	r.index = nil
	if len(r.list) >= minIndexedLen {
		r.index = make(map[HolderID]int32, len(r.list))
		for i := range r.list {
			r.index[r.list[i].holder] = int32(i)
		}
	}
}

// remove deletes the account of h, which must be present. The last account takes its position.
func (r *allotments) remove(h HolderID) {
	last := r.list[len(r.list)-1]
	i, indexed := r.index[h]
	if indexed {
		r.index[last.holder] = i
		delete(r.index, h)
	} else {
		i = int32(slices.IndexFunc(r.list, func(a holderAccount) bool { return a.holder == h }))
	}
	r.list[i] = last
	r.list = r.list[:len(r.list)-1]
	if bound.IsSparse(r.list) { // A map never gives memory back either.
		r.list = slices.Clone(r.list)
		r.buildIndex()
	}
}

func (r *allotments) clone() *allotments {
	// The copy keeps the capacity, which tells remove how large the index may be.
	return &allotments{list: append(make([]holderAccount, 0, cap(r.list)), r.list...), index: maps.Clone(r.index)}
}
