package fakecluster

import (
	"errors"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// TB is the part of testing.TB that this package uses.
type TB interface {
	Helper()
	Error(args ...any)
	Fatal(args ...any)
}

// Must is like New, but fails the test if the configuration is invalid.
func Must(t TB, cfg Config) *Cluster {
	t.Helper()
	c, err := New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// FromFile returns a cluster with the policies in the text of a policy file, and a latency of one
// millisecond. The test fails if the state machine ever rejects a lease request, for example
// because a holder has overspent, unless the policy is unknown or has stopped granting leases.
func FromFile(t TB, file string) *Cluster {
	t.Helper()
	c := Must(t, Config{ID: "test"})
	c.ApplyFile(t, file)
	c.SetLatency(time.Millisecond)
	c.Subscribe(func(_ []byte, out *fsm.Outcome) {
		for _, a := range out.Results[0].Leases {
			if a.Err != nil && !errors.Is(a.Err, fsm.ErrUnknownPolicy) && !errors.Is(a.Err, fsm.ErrUnsupported) {
				t.Error(a.Err)
			}
		}
	})
	return c
}

// ApplyFile adds or replaces the policies in the text of a policy file, and deletes the named ones.
func (c *Cluster) ApplyFile(t TB, file string, deleted ...string) {
	t.Helper()
	f, err := policy.Parse("test", []byte(file))
	if err != nil {
		t.Fatal(err)
	}
	if err := c.Commit(fsm.Policies{Put: f.Policies, Delete: deleted}); err != nil {
		t.Fatal(err)
	}
}
