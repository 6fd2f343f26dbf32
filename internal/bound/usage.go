package bound

import (
	"iter"
	"maps"
)

// Usage counts the units of one resource that each owner holds. The zero value counts no units. A
// Usage is not safe for concurrent use.
type Usage struct {
	used int
	// held has an entry for each owner and each member that holds units.
	held map[Owner]int
}

// Used returns the number of units that all owners hold.
func (u *Usage) Used() int { return u.used }

// Held returns the number of units that an owner holds, including those of its members.
func (u *Usage) Held(o Owner) int { return u.held[o] }

// Owners returns the number of the owners and members that hold units.
func (u *Usage) Owners() int { return len(u.held) }

// Roots yields, in any order, each owner that is not a member and holds units, with the result of Held.
func (u *Usage) Roots() iter.Seq2[Owner, int] {
	return func(yield func(Owner, int) bool) {
		for o, held := range u.held { // any order: the caller sorts
			if o.Root() == o && !yield(o, held) {
				return
			}
		}
	}
}

// Room returns how many more units an owner may take under the given limit.
func (u *Usage) Room(limit int, o Owner) int {
	free := limit - u.used
	if root := o.Root(); root != o {
		free = Room(u.Held(root), free)
	}
	return Room(u.Held(o), free)
}

// Check returns nil if an owner may take n more units of the bound with the given name and limit.
// Otherwise it returns an *[Error].
func (u *Usage) Check(name Name, limit int, o Owner, n int) error {
	if n <= u.Room(limit, o) {
		return nil
	}
	return &Error{Bound: name, Owner: o, Held: u.Held(o), Used: u.used, Limit: limit}
}

// Add charges n units to an owner, without a check. A negative n releases units that the owner
// holds.
func (u *Usage) Add(o Owner, n int) {
	u.used += n
	if root := o.Root(); root != o {
		u.addToOwner(root, n)
	}
	u.addToOwner(o, n)
}

func (u *Usage) addToOwner(o Owner, n int) {
	if u.held == nil {
		u.held = make(map[Owner]int)
	}
	if held := u.held[o] + n; held != 0 {
		u.held[o] = held
	} else {
		delete(u.held, o)
	}
}

// Equal reports whether every owner holds the same number of units in u and in v.
func (u *Usage) Equal(v *Usage) bool { return u.used == v.used && maps.Equal(u.held, v.held) }

// Status describes the use of the bound with the given name and limit. It takes time in proportion
// to the number of owners.
func (u *Usage) Status(name Name, limit int) Status {
	s := Status{Bound: name, Used: u.used, Limit: limit}
	for o, held := range u.held { // any order: ties are broken by name
		if held > s.LargestHeld || held == s.LargestHeld && o < s.Largest {
			s.Largest, s.LargestHeld = o, held
		}
	}
	return s
}
