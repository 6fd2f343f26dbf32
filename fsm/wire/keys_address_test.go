package wire

import (
	"strings"
	"testing"
)

func TestWarnOfAddressKey(t *testing.T) {
	const prefix = "2001:db8:0:1::/64 with the key 2001:db8:0:1::."
	for key, want := range map[string]string{
		"2001:db8:0:1::5": prefix, "2001:DB8:0:1::": prefix, "2001:db8:0:1::/64": prefix, "[2001:db8:0:1::5]": prefix,
		"2001:db8:0:1::5%eth0": prefix, "::ffff:192.0.2.1": "the key 192.0.2.1.",
		"2001:db8:0:1::": "", "192.0.2.1": "", "ann": "", "": "", "2001:db8::5/login": "",
	} {
		if got := WarnOfAddressKey(key); !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("%q: got %q, want %q in it", key, got, want)
		}
	}
}
