// Package replay runs recorded traffic through two state machines, one with the old and one with the
// new policies, and counts the requests that they decide differently.
//
// Both machines start without counts, and decide each request as a strict check at its recorded time.
// The result depends only on the policies, the key records and the logs.
//
// replay.go reads the logs and selects the requests that can be replayed. machine.go decides a request
// under one set of policies, with reservation.go and envoy.go. tally.go compares the decisions, and
// report.go has the result.
package replay

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay/trafficlog"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// A Config describes the change that a replay tests.
type Config struct {
	// Changes is the result of policy.Preview, including the unchanged policies.
	Changes []policy.Change
	// Records holds the key records of the old policies, by the name of the policy. They apply in both
	// runs, from the beginning of the log until they expire.
	Records map[string][]fsm.KeyChange
	// TopKeys is the maximum length of Report.Keys.
	TopKeys int
}

// hopelessLines is the number of malformed lines after which a replay gives up, if it has not found any
// other line.
const hopelessLines = 1000

// Run replays the requests of logs. It skips the lines that it cannot replay, and counts them in the
// report. It fails if a log cannot be read, if the state machine refuses the policies, or with the error
// of ctx. It notices the end of ctx only between two reads of a log.
func Run(ctx context.Context, cfg Config, logs *trafficlog.Sorter) (*Report, error) {
	before, after, err := newMachines(cfg)
	if err != nil {
		return nil, err
	}
	r := &replayer{before: before, after: after, tally: newTally(cfg.Changes)}
	r.tally.report.SkippedRecords = before.skippedRecords
	for ctx.Err() == nil {
		req, err := logs.Next()
		malformed, isMalformed := errors.AsType[*trafficlog.LineError](err)
		switch {
		case err == nil:
			r.replay(req)
		case isMalformed:
			if r.tally.countMalformed(malformed) == hopelessLines && !logs.HasReadRequests() {
				return nil, fmt.Errorf("the first %d lines are malformed, such as %w", hopelessLines, r.tally.report.Malformed[0])
			}
		case errors.Is(err, trafficlog.ErrLate):
			r.tally.skip(OutOfOrder, 1, "")
		case errors.Is(err, io.EOF):
			r.tally.report.Logs = logs.Summaries()
			return r.tally.finish(cfg.TopKeys), nil
		default:
			return nil, err
		}
	}
	return nil, ctx.Err()
}

type replayer struct {
	before, after *machine // with the old and the new policies
	tally         *tally
}

// replay decides one request in both runs, or records why it cannot be replayed.
func (r *replayer) replay(req *trafficlog.Request) {
	switch req.Op {
	case trafficlog.Dropped:
		r.tally.skip(DroppedByRecorder, req.Count, "")
		return
	case trafficlog.Settle:
		r.before.settle(req)
		r.after.settle(req)
		return
	}
	if why, example := r.reasonToSkip(req); why != "" {
		r.tally.skip(why, 1, example)
		return
	}
	before, after := r.before.decide(req), r.after.decide(req)
	switch {
	case after.err != nil && before.err != nil:
		r.tally.skip(Invalid, 1, after.err.Error())
	case len(before.parts) == 0 && len(after.parts) == 0:
		r.tally.skip(NoRule, 1, req.Domain)
	default:
		r.tally.count(req, before, after)
	}
}

// reasonToSkip returns why a request must not be given to either machine, with the policy or the
// domain that is the cause. why is empty if the request can be replayed.
func (r *replayer) reasonToSkip(req *trafficlog.Request) (why SkipReason, example string) {
	if req.Domain != "" {
		switch {
		case r.before.domains[req.Domain] == nil && r.after.domains[req.Domain] == nil:
			return UnknownPolicy, policy.DomainName(req.Domain)
		case !r.before.match(req) || !r.after.match(req):
			return UnsupportedRule, req.Domain
		}
		return "", ""
	}
	if len(req.Parts) == 0 {
		return NoKey, ""
	}
	for i := range req.Parts {
		name := req.Parts[i].Policy
		p := r.before.policies[name]
		if p == nil {
			p = r.after.policies[name]
		}
		switch {
		case req.Op == trafficlog.Acquire || p != nil && p.Kind == policy.Concurrency:
			return Concurrency, name
		case p == nil:
			return UnknownPolicy, name
		}
	}
	return "", ""
}
