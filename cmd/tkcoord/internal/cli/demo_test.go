package cli

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// newTestDemo returns a demo without sites and faults.
func newTestDemo(t *testing.T) *demo {
	policies, err := parseDemoPolicies()
	if err != nil {
		t.Fatal(err)
	}
	return &demo{demoPolicies: policies}
}

// runFor runs the demo for the given time, and returns its output.
func (d *demo) runFor(t *testing.T, duration time.Duration) (string, error) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	defer time.AfterFunc(duration, cancel).Stop()
	var out strings.Builder
	err := d.run(ctx, &out)
	return out.String(), err
}

// The demo judges what its clients were admitted, so it fails on a cluster that enforces higher limits than it should.
func TestDemoFailsIfALimitIsExceeded(t *testing.T) {
	for name, edit := range map[string][2]string{
		"demo-budget":      {"{ limit: 2000,", "{ limit: 2010,"},
		"demo-fair-share":  {"limit: 2000\n", "limit: 2100\n"},
		"demo-concurrency": {"limit: 48", "limit: 96"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				d, c := newTestDemo(t), testcluster.NewCluster(t, strings.Replace(string(demoPolicyFile), edit[0], edit[1], 1))
				d.sites = []demoSite{{config: c.EdgeConfig}}
				begin := time.Now()
				out, err := d.runFor(t, 20*time.Second)
				if err == nil || !strings.HasPrefix(err.Error(), "the limit of "+name+" was exceeded") ||
					strings.Contains(out, "No limit was exceeded") || time.Since(begin) >= 20*time.Second {
					t.Errorf("got %v after %v, want an early failure:\n%s", err, time.Since(begin), out)
				}
			})
		})
	}
}

func TestDemoFailsWithoutItsPolicies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newTestDemo(t)
		d.sites = []demoSite{{config: testcluster.NewCluster(t, "").EdgeConfig}}
		if _, err := d.runFor(t, 5*time.Second); err == nil || !strings.Contains(err.Error(), "has no policy demo-") {
			t.Errorf("got %v, want an error that names the policy", err)
		}
	})
}
