package capacity

import "testing"

func TestDefaultBudgetIsTheLargestThatFits(t *testing.T) {
	for _, available := range []int64{256 << 20, 2 << 30, 2<<30 - 12345, 100 << 30} {
		if budget := StateBudgetFor(available); MemoryNeededFor(budget) > available || MemoryNeededFor(budget+1<<20) <= available {
			t.Errorf("a node with %d bytes gets a budget of %d, which needs %d", available, budget, MemoryNeededFor(budget))
		}
	}
	if got := StateBudgetFor(64 << 20); got != MinStateBudget {
		t.Errorf("a tiny node gets a budget of %d bytes", got)
	}
}

func TestFormatBytes(t *testing.T) {
	for bytes, want := range map[int64]string{
		0: "0 B", 999: "999 B", 1023: "1023 B", 1536: "1.5 KiB", 384 << 20: "384 MiB", 1000<<20 - 1: "999 MiB", 1 << 46: "64 TiB",
	} {
		if got := FormatBytes(bytes); got != want {
			t.Errorf("FormatBytes(%d) = %q, want %q", bytes, got, want)
		}
	}
}
