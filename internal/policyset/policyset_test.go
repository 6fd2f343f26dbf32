package policyset

import "testing"

func TestIntersect(t *testing.T) {
	sets := []Set{nil, {"*"}, {"a"}, {"a*"}, {"a**"}, {"ab*", "b"}, {"ab", "b*"}, {"c"}, {""}}
	for _, s := range sets {
		for _, other := range sets {
			for _, policy := range []string{"a", "a*", "a*b", "ab", "abc", "b", "bc", "c", "d"} {
				if both := s.Intersect(other); both.Contains(policy) != (s.Contains(policy) && other.Contains(policy)) {
					t.Errorf("%q and %q intersect in %q, which is wrong about %q", s, other, both, policy)
				}
			}
		}
	}
}
