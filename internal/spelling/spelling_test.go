package spelling

import "testing"

func TestDistance(t *testing.T) {
	for _, tt := range []struct {
		a, b string
		want int
	}{
		{"", "", 0},
		{"", "join", 4},
		{"join", "join", 0},
		{"join", "joins", 1},
		{"join", "coin", 1},
		{"join", "jion", 1},
		{"kitten", "sitting", 3},
	} {
		if got, back := Distance(tt.a, tt.b), Distance(tt.b, tt.a); got != tt.want || back != tt.want {
			t.Errorf("Distance(%q, %q) = %d, and %d in reverse; want %d", tt.a, tt.b, got, back, tt.want)
		}
	}
}

func TestNearest(t *testing.T) {
	words := []string{"limit", "period", "periodMs"}
	for got, want := range map[string]string{"LIMIT": "limit", "lmt": "limit", "periodsm": "periodMs", "window": ""} {
		if nearest := Nearest(got, words); nearest != want {
			t.Errorf("Nearest(%q) = %q, want %q", got, nearest, want)
		}
	}
}
