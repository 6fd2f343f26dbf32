package bound

import "maps"

// Usage counts the units of one resource that each owner holds. The zero value counts no units. A
// Usage is not safe for concurrent use.
type Usage struct {
	used int
	// accounts has an entry for each owner and each member that holds units.
	accounts map[Owner]account
}

type account struct {
	owner Owner // the key of the account; see Usage.Add
	held  int
}

// Used returns the number of units that all owners hold.
func (u *Usage) Used() int { return u.used }

// Held returns the number of units that an owner holds, including those of its members.
func (u *Usage) Held(o Owner) int { return u.accounts[o].held }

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
// holds. Add returns a string that equals o. Records that store the result share its memory.
func (u *Usage) Add(o Owner, n int) Owner {
	u.used += n
	if root := o.Root(); root != o {
		u.addToAccount(root, n)
	}
	return u.addToAccount(o, n)
}

func (u *Usage) addToAccount(o Owner, n int) Owner {
	a, ok := u.accounts[o]
	if !ok {
		a.owner = o
	}
	a.held += n
	if a.held == 0 {
		delete(u.accounts, o)
		return a.owner
	}
	if u.accounts == nil {
		u.accounts = make(map[Owner]account)
	}
	u.accounts[a.owner] = a
	return a.owner
}

// Reset releases the units of all owners.
func (u *Usage) Reset() {
	u.used = 0
	clear(u.accounts)
}

// Equal reports whether every owner holds the same number of units in u and in v.
func (u *Usage) Equal(v *Usage) bool { return u.used == v.used && maps.Equal(u.accounts, v.accounts) }

// Status describes the use of the bound with the given name and limit. It takes time in proportion
// to the number of owners.
func (u *Usage) Status(name Name, limit int) Status {
	s := Status{Bound: name, Used: u.used, Limit: limit}
	for o, a := range u.accounts { // any order: ties are broken by name
		if a.held > s.LargestHeld || a.held == s.LargestHeld && o < s.Largest {
			s.Largest, s.LargestHeld = o, a.held
		}
	}
	return s
}
