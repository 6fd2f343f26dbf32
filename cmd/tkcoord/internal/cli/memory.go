package cli

import (
	"context"
	"errors"
	"fmt"
	"math"
	"runtime/debug"
	"strings"

	"github.com/KimMachineGun/automemlimit/memlimit"

	"github.com/tkcoord/tkcoord/internal/capacity"
)

// runtimePercent is the part of a node's memory within which Go's garbage collector keeps the process. The rest is for the
// program's code, for the buffers of sockets, and for the moments in which the collector falls behind.
const runtimePercent = 85

// memorySources tells how much memory a process may use. Each function returns bytes.
type memorySources struct {
	machine, container memlimit.Provider
	// runtimeLimit is GOMEMLIMIT, or math.MaxInt64 if that is not set.
	runtimeLimit int64
}

// startupRuntimeLimit is Go's memory limit before limitRuntime has changed it.
var startupRuntimeLimit = debug.SetMemoryLimit(-1)

func systemMemorySources() memorySources {
	return memorySources{machine: memlimit.FromSystem, container: memlimit.FromCgroup, runtimeLimit: startupRuntimeLimit}
}

// available returns the bytes of memory that the process may use, which is the least that any source allows, or 0 if no source
// knows a limit. The error says that the process may be in a container whose limit cannot be read. The result is valid even then.
func (s memorySources) available() (bytes int64, _ error) {
	least := uint64(math.MaxUint64)
	if total, err := s.machine(); err == nil {
		least = total
	}
	limit, err := s.container()
	hasNoLimit := errors.Is(err, memlimit.ErrNoLimit) || errors.Is(err, memlimit.ErrNoCgroup) ||
		errors.Is(err, memlimit.ErrCgroupsNotSupported)
	if hasNoLimit {
		err = nil
	} else if err == nil {
		least = min(least, limit)
	}
	if s.runtimeLimit <= maxByteSize {
		least = min(least, uint64(s.runtimeLimit)*100/runtimePercent)
	}
	if least > maxByteSize {
		return 0, err
	}
	return int64(least), err
}

// limitRuntime sets Go's memory limit for a process that may use the given bytes, unless they are 0 or GOMEMLIMIT is lower.
// The garbage collector would otherwise let the heap grow to twice the live memory.
func limitRuntime(available int64) {
	if available > 0 {
		debug.SetMemoryLimit(min(startupRuntimeLimit, available/100*runtimePercent))
	}
}

// warnOfSmallNodes tells the user which of the nodes that respond have too little memory for a maximum state size, and reports
// whether there are any.
func (a *cli) warnOfSmallNodes(ctx context.Context, c *client, maxStateSize int64) bool {
	results, _ := statusOfAll(ctx, c) // tkcoord status reports the nodes that do not respond.
	members := 0
	for _, s := range results {
		members = max(members, len(s.res.GetMembers()))
	}
	needed, seen := capacity.LayoutOf(members).MemoryNeededFor(maxStateSize), make(map[string]bool)
	var small []string
	for _, s := range results {
		id, available := s.res.GetNodeId(), s.res.GetMemoryBytes()
		if available > 0 && available < needed && !seen[id] {
			small, seen[id] = append(small, id+" has "+capacity.FormatBytes(available)), true
		}
	}
	if len(small) > 0 {
		fmt.Fprintf(a.stderr, "warning: a node needs %s of memory for this maximum state size, but %s\n",
			capacity.FormatBytes(needed), strings.Join(small, ", "))
	}
	return len(small) > 0
}
