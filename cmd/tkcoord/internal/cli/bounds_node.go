package cli

import (
	"errors"
	"fmt"
	"math"

	"github.com/spf13/pflag"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/server/guard"
)

// nodeBoundOptions are the flags of tkcoord serve for the bounds of one node.
type nodeBoundOptions struct{ guard.Limits }

// A nodeBound is one field of guard.Limits.
type nodeBound struct {
	name  bound.Name
	limit *int
	// unitBytes is about the most memory that one unit takes, or 0 if the default limit is small on any node.
	unitBytes int64
	// eighths is the bound's part of the memory for clients.
	eighths int64
	usage   string
}

// connectionBytes is about the memory of an idle connection with TLS.
const connectionBytes = 48 << 10

func (o *nodeBoundOptions) list() []nodeBound {
	return []nodeBound{
		{"connections", &o.Connections, connectionBytes, 3, "maximum number of connections of clients, excluding operators and nodes"},
		{"streams", &o.Streams, 16 << 10, 1, "maximum number of open streams of clients"},
		{"monitor_streams", &o.MonitorStreams, 0, 0, "maximum number of streams that watch denials"},
		{"waiters", &o.Waiters, 16 << 10, 2, "maximum number of calls that wait for a turn, a permit, a recall or an audit record"},
		{"scans", &o.Scans, 0, 0, "maximum number of previews, lists of keys and other scans that run or wait"},
		{"request_bytes", &o.RequestBytes, 1, 2, "maximum memory for the calls that are arriving, waiting or in progress"},
	}
}

func (o *nodeBoundOptions) register(f *pflag.FlagSet) {
	for _, b := range o.list() {
		usage := b.usage + "; one caller can take 80 %"
		if b.unitBytes > 0 {
			usage += "; a small --memory lowers the default"
		}
		f.IntVar(b.limit, flagName(b.name), *b.limit, usage)
	}
}

// registerForEdge is like register, for the bounds that the callers of an edge can reach.
func (o *nodeBoundOptions) registerForEdge(f *pflag.FlagSet) {
	for _, b := range o.list() {
		if b.name == "connections" || b.name == "request_bytes" {
			f.IntVar(b.limit, flagName(b.name), *b.limit, b.usage+"; the default is lower if the process has little memory")
		}
	}
}

// minBoundBytes is the least memory that each bound may take. A smaller bound on the memory for requests could refuse a single request
// of the largest size.
const minBoundBytes = 32 << 20

// fitDefaults lowers the limits that flags has not set, for a node with the given bytes of memory, which are 0 if they are unknown.
func (o *nodeBoundOptions) fitDefaults(flags *pflag.FlagSet, available int64) {
	if available > 0 {
		bytes := max(minBoundBytes, capacity.MemoryForStrangers(available))
		o.StrangerSlots = int(min(int64(o.StrangerSlots), bytes/connectionBytes))
	}
	for _, b := range o.list() {
		if available > 0 && b.unitBytes > 0 && !flags.Changed(flagName(b.name)) {
			bytes := max(minBoundBytes, capacity.MemoryForClients(available)*b.eighths/8)
			*b.limit = int(min(int64(*b.limit), bytes/b.unitBytes))
		}
	}
}

// fitToOpenFiles lowers the default limit on connections, for a process that may have the given number of files open, which is 0 if it is
// unknown. It returns an error if flags allow more connections than the process has files for.
func (o *nodeBoundOptions) fitToOpenFiles(flags *pflag.FlagSet, openFiles int) error {
	o.OpenFiles = openFiles
	most := capacity.FilesForClients(openFiles)
	if openFiles == 0 || o.Connections <= most {
		return nil
	}
	if flags.Changed("max-connections") {
		return fmt.Errorf("--max-connections: got %d, but the limit of %d open files allows at most %d: "+
			"raise that limit, with ulimit -n or LimitNOFILE", o.Connections, openFiles, most)
	}
	o.Connections = most
	return nil
}

// minLimit is the smallest limit of a bound at which one caller leaves a unit for the others.
const minLimit = 5

func (o *nodeBoundOptions) validate() error {
	var errs []error
	for _, b := range o.list() {
		least := minLimit
		if b.limit == &o.RequestBytes {
			least = minBoundBytes
		}
		if *b.limit < least || *b.limit > math.MaxInt32 {
			errs = append(errs, fmt.Errorf("%s: got %d, want %d to %d", b.name.Flag(), *b.limit, least, math.MaxInt32))
		}
	}
	return errors.Join(errs...)
}
