package wire

import (
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

func TestFormatWait(t *testing.T) {
	for wait, want := range map[time.Duration]string{
		48 * time.Hour:             "48 hours",
		48*time.Hour + time.Second: "2 days 1 hour",
		72*time.Hour - time.Second: "3 days",
		126 * time.Hour:            "5 days 6 hours",
	} {
		if got := formatWait(wait.Milliseconds()); got != want {
			t.Errorf("formatWait(%v) = %q, want %q", wait, got, want)
		}
	}
}

// The explanation of a key has a sentence for each reason with which a policy denies. It only names an unknown reason.
func TestEveryDenialIsExplained(t *testing.T) {
	for r := strategy.ReasonNone + 1; r <= strategy.NumReasons; r++ {
		if p := strategy.PropertiesOf(r); p.Undecided || p.PrecedesPolicy {
			continue
		}
		text := explainDecision(&tkcoordv1.KeyStatus{Reason: throttlekitv1.Reason(r)}, false)
		if isOnlyNamed := strings.Contains(text, "the reason "+r.String()); isOnlyNamed != (r == strategy.NumReasons) {
			t.Errorf("%v is explained as %q: each known reason needs a case in explainDecision", r, text)
		}
	}
}
