package guard

import (
	"log/slog"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// The number of recorded refusals is bounded.
func TestRefusalsAreBounded(t *testing.T) {
	r := &refusals{observe: func(string, bool) {}, log: slog.New(slog.DiscardHandler), all: map[refusedCaller]*tkcoordv1.Refusal{}}
	for i := range maxRefusals + 10 {
		r.record(&incoming.Caller{Identity: access.Identity{Name: strings.Repeat("x", i)}}, "m", "", true)
	}
	if n := len(r.list()); n != maxRefusals {
		t.Errorf("%d are remembered", n)
	}
}
