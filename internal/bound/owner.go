package bound

import (
	"crypto/sha256"
	"encoding/hex"
	"strings"
)

// An Owner is the party that units of a resource are charged to, usually an authenticated caller.
// The zero value stands for all callers without an identity. Create other values with [Named].
type Owner string

const (
	// maxNameLen bounds the bytes of the name of an owner or a member.
	maxNameLen = 96
	// MaxOwnerLen bounds the bytes of an Owner.
	MaxOwnerLen = 2*maxNameLen + len(separator)
	// separator stands between the names of an owner and its member. Named never returns it.
	separator = "\t"
)

// Named returns the owner with the given name, which may be any string. A name that is long or not
// printable is replaced by its beginning and a hash, so that different names stay different owners.
func Named(name string) Owner {
	end := strings.IndexFunc(name, func(r rune) bool { return r < ' ' || r == '\x7f' || r == '\uFFFD' })
	if end < 0 && len(name) <= maxNameLen {
		return Owner(name)
	}
	if end < 0 {
		end = len(name)
	}
	sum := sha256.Sum256([]byte(name))
	suffix := "#" + hex.EncodeToString(sum[:12])
	return Owner(strings.ToValidUTF8(name[:min(end, maxNameLen-len(suffix))], "") + suffix)
}

// Member returns the owner for a caller on whose behalf o acts, such as a caller of a region. The
// member's units also count as those of o, so o gains nothing by inventing members. The members
// divide the part of o by the same rule by which the owners divide the limit. o must not itself be a
// member.
func (o Owner) Member(name string) Owner { return o + separator + Named(name) }

// For returns the member that holds the units of o for one use, such as a priority. Unlike in Member, o may be a member. The uses of
// all members then divide the part of their root.
func (o Owner) For(use string) Owner {
	if o.Root() == o {
		return o.Member(use)
	}
	return o + " " + Owner(use)
}

// Root returns the owner of which o is a member, or o itself if it is not a member.
func (o Owner) Root() Owner {
	name, _, _ := strings.Cut(string(o), separator)
	return Owner(name)
}

// String returns the name of o for messages.
func (o Owner) String() string {
	name, member, isMember := strings.Cut(string(o), separator)
	switch {
	case isMember && name == "":
		return Owner(member).String()
	case isMember:
		return Owner(member).String() + " through " + name
	case o == "":
		return "anonymous"
	}
	return name
}
