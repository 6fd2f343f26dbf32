package bound

import "slices"

// IsSparse reports whether s has much more capacity than its length needs. A slice that has grown by append is never sparse.
func IsSparse[S ~[]E, E any](s S) bool { return cap(s) > len(s)*5/2+4 }

// Shrink returns s, or a copy without its spare capacity if s is sparse. Call it after removing elements from a list whose length
// counts against a bound, so that the bound also limits the list's memory.
func Shrink[S ~[]E, E any](s S) S {
	if IsSparse(s) {
		return slices.Clone(s)
	}
	return s
}
