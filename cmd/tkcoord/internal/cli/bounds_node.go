package cli

import (
	"errors"

	"github.com/spf13/pflag"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/server"
)

// nodeBoundOptions are the flags of tkcoord serve for the bounds of one node.
type nodeBoundOptions struct{ server.Limits }

// A nodeBound is one field of server.Limits.
type nodeBound struct {
	name  bound.Name
	limit *int
	usage string
}

func (o *nodeBoundOptions) list() []nodeBound {
	return []nodeBound{
		{"connections", &o.RPC.Connections, "maximum number of connections of clients"},
		{"streams", &o.RPC.Streams, "maximum number of open streams of clients"},
		{"monitor_streams", &o.RPC.MonitorStreams, "maximum number of streams that watch denials"},
		{"waiters", &o.RPC.Waiters, "maximum number of calls that wait for a permit, a recall or an audit record"},
		{"scans", &o.RPC.Scans, "maximum number of plans, lists of keys and other scans that run or wait"},
		{"request_bytes", &o.RPC.RequestBytes, "maximum memory for the calls that are arriving, waiting or in progress"},
		{"quota_streams", &o.Quota.Streams, "maximum number of Envoy's RLQS streams"},
		{"quota_buckets", &o.Quota.Buckets, "maximum number of buckets of all RLQS streams"},
		{"quota_report_bytes", &o.Quota.ReportBytes, "maximum memory for RLQS usage reports that wait to be handled"},
	}
}

func (o *nodeBoundOptions) register(f *pflag.FlagSet) {
	for _, b := range o.list() {
		f.IntVar(b.limit, flagName(b.name), *b.limit, b.usage+"; one caller can take 80 %")
	}
}

func (o *nodeBoundOptions) validate() error {
	var errs []error
	for _, b := range o.list() {
		errs = append(errs, validateLimit(b.name, int64(*b.limit)))
	}
	return errors.Join(errs...)
}
