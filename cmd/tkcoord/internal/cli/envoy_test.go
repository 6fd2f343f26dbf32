package cli

import (
	"strings"
	"testing"
)

func TestEnvoySettings(t *testing.T) {
	for _, c := range []struct {
		envoyOptions
		secure bool
		want   string
	}{
		{envoyOptions{address: "127.0.0.1:7704"}, false, ""},
		{envoyOptions{address: ":7704"}, true, ""},
		{envoyOptions{address: ":7704", insecure: true}, false, ""},
		{envoyOptions{address: ":7704"}, false, "add --envoy-insecure"},
		{envoyOptions{address: "7704"}, true, "want HOST:PORT"},
	} {
		if err := c.validate(c.secure); (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%+v: %v", c, err)
		}
	}
}
