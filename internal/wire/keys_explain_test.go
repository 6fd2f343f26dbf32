package wire

import (
	"testing"
	"time"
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
