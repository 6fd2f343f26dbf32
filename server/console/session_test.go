package console

import "testing"

func TestSessionEnds(t *testing.T) {
	secret := "first"
	c := New(Config{SessionSecret: func() string { return secret }})
	s := session{"token", [2]uint64{1, 2}}
	cookie, end := c.sealSession(s, 0), sessionLength.Milliseconds()
	if got, _ := c.openSession(cookie, end-1); got != s {
		t.Errorf("got %v before the end of the session", got)
	}
	if got, ok := c.openSession(cookie, end); ok {
		t.Errorf("got %v at the end of the session", got)
	}
	secret = "second"
	if got, ok := c.openSession(cookie, 0); ok {
		t.Errorf("got %v after the secret has changed", got)
	}
}
