package console

import "testing"

func TestSessionEnds(t *testing.T) {
	secret := "first"
	c := New(Config{SessionSecret: func() string { return secret }})
	cookie, end := c.sealSession("token", 0), sessionLength.Milliseconds()
	if got := c.openSession(cookie, end-1); got != "token" {
		t.Errorf("got %q before the end of the session", got)
	}
	if got := c.openSession(cookie, end); got != "" {
		t.Errorf("got %q at the end of the session", got)
	}
	secret = "second"
	if got := c.openSession(cookie, 0); got != "" {
		t.Errorf("got %q after the secret has changed", got)
	}
}
