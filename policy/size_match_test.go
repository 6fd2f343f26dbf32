package policy

import (
	"strings"
	"testing"
)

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

func TestMistakesInNetworksAreRefused(t *testing.T) {
	for patterns, want := range map[string]string{
		`"12.0.0.0/33": {}`: "not a valid network", `"15.0.0.0/255.0.0.0": {}`: "not a valid network",
		`"10.0.0/24": {}`: "not a valid network", `"010.0.0.0/8": {}`: "not a valid network", `"2001:db8::/129": {}`: "not a valid network",
		`"14.0.0.0/8": {}, "14.0.0.1/8": {}`: "the same network", `"10.0.0.1/login": {}, "1.5/2": {}`: "",
	} {
		_, err := Parse("", []byte("policies: {p: {limit: 1, period: 1s, patterns: {"+patterns+"}}}"))
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", patterns, err, want)
		}
	}
}

func TestAddressMatchesInEverySpelling(t *testing.T) {
	table := Sizes{"10.1.2.4": {}, "10.1.0.0/16": {}, "2001:db8::5": {}}.Table()
	for key, want := range map[string]string{"::ffff:10.1.2.4": "10.1.2.4", "2001:DB8:0::5": "2001:db8::5", "10.1.2.5": "10.1.0.0/16"} {
		if got := table.MatchWhole(key); got == nil || got.Name != want {
			t.Errorf("%s: got %v, want %s", key, got, want)
		}
	}
}
