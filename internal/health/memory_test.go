package health

import (
	"fmt"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

func TestMemoryLowRecommendsOnlyASizeThatFits(t *testing.T) {
	for _, c := range []struct {
		memory, maxSize int64
		recommends      bool
	}{{100 << 20, 1 << 20, false}, {100 << 20, 384 << 20, false}, {1 << 30, 384 << 20, true}} {
		report := fmt.Sprintf("%+v", Derive(&Facts{MemoryBytes: c.memory, State: &tkcoordv1.StateUsage{MaxBytes: c.maxSize}}))
		if !strings.Contains(report, "give the node more memory") || strings.Contains(report, "--max-state-bytes") != c.recommends {
			t.Errorf("%+v: got %s", c, report)
		}
	}
}

func TestDescribeShortage(t *testing.T) {
	state := &tkcoordv1.StateUsage{MaxBytes: 400 << 20, UsedBytes: 20 << 20}
	if got := DescribeShortage(state, 19<<20); !strings.HasSuffix(got, "no room for new records") {
		t.Errorf("below the bytes in use: got %q", got)
	}
	state.LargestUsers = []*tkcoordv1.StateUser{{Kind: "caller", Name: "shop", UsedBytes: 10 << 20, RoomBytes: 30 << 20}}
	for maxSize, isShort := range map[int64]bool{800 << 20: false, 101 << 20: false, 100 << 20: true} {
		if got := DescribeShortage(state, maxSize); (got != "") != isShort || isShort && !strings.Contains(got, "caller shop") {
			t.Errorf("a maxSize of %d: got %q", maxSize, got)
		}
	}
}
