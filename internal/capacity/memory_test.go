package capacity

import "testing"

func TestDefaultMaxStateSizeIsTheLargestThatFits(t *testing.T) {
	for _, available := range []int64{256 << 20, 2 << 30, 2<<30 - 12345, 100 << 30} {
		for _, l := range []Layout{SingleNode, Replicated} {
			maxSize := l.MaxStateSizeFor(available)
			if l.MemoryNeededFor(maxSize) > available || l.MemoryNeededFor(maxSize+1<<20) <= available {
				t.Errorf("a node with %d bytes gets a maximum size of %d, which needs %d", available, maxSize, l.MemoryNeededFor(maxSize))
			}
		}
	}
	if got := SingleNode.MaxStateSizeFor(64 << 20); got != LowestMaxStateSize {
		t.Errorf("a tiny node gets a maximum size of %d bytes", got)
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
