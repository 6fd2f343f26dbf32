package policy

import "testing"

func TestLongestPatternWins(t *testing.T) {
	sizes := Sizes{}
	for _, name := range []string{"*", "a*", "ab*", "abc", "*,POST", "a*a", "x*m*z", "x*n*z", "longer-prefix*"} {
		sizes[name] = Size{Limit: 1}
	}
	table := sizes.Table()
	for key, want := range map[string]string{
		"": "*", "a": "a*", "aa": "a*a", "ab": "ab*", "abc": "abc", "abcd": "ab*", "ab,POST": "*,POST",
		"longer-prefix,POST": "longer-prefix*", "aba": "ab*", "xz": "*", "x-m-z": "x*m*z", "xmnz": "x*n*z", "xzm": "*",
	} {
		if got := table.Match([]byte(key)).Name; got != want {
			t.Errorf("%q matches %q, want %q", key, got, want)
		}
	}
}
