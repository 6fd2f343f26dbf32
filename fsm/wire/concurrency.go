package wire

import (
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/fsm"
)

// validConcurrencyReports converts the reports of an exchange, and omits those that are out of
// range.
func validConcurrencyReports(reports []*tkcoordv1.ConcurrencyReport) (valid []fsm.ConcurrencyReport) {
	for _, u := range reports {
		if report := concurrencyReportFromProto(u); report.Validate() == nil {
			valid = append(valid, report)
		}
	}
	return valid
}

func concurrencyReportFromProto(u *tkcoordv1.ConcurrencyReport) fsm.ConcurrencyReport {
	return fsm.ConcurrencyReport{Policy: u.GetPolicy(), Key: u.GetKey(), Samples: samplesFromProto(u.GetSamples()),
		Report: share.Report{
			Applied: share.Generation(u.GetApplied()), InUse: u.GetInUse(), Want: u.GetWant(), Waiting: u.GetWaiting(),
			Leave: u.GetLeave(), UsesSlots: u.GetUsesPermits(), Estimate: u.GetEstimate(), Spare: u.GetSpare(),
		}}
}

func samplesFromProto(s *tkcoordv1.Samples) concurrency.Samples {
	return concurrency.Samples{
		Latencies: concurrency.Latencies{Count: s.GetCount(), Sum: s.GetSumMs(), Squares: s.GetSumOfSquares()},
		Work:      s.GetWorkMs(), Dropped: s.GetDropped(), Age: clock.Millis(s.GetAgeMs()),
	}
}

func samplesToProto(s concurrency.Samples) *tkcoordv1.Samples {
	if s.IsEmpty() {
		return nil
	}
	return &tkcoordv1.Samples{
		Count: s.Count, SumMs: s.Sum, SumOfSquares: s.Squares, WorkMs: s.Work, Dropped: s.Dropped, AgeMs: int32(s.Age),
	}
}

// sharesFor returns one share for each report, in order. results holds the state machine's results
// for the reports that validConcurrencyReports kept. Each omitted report gets a share with a
// Problem.
func sharesFor(reports []*tkcoordv1.ConcurrencyReport, results []fsm.ShareResponse) (all []*tkcoordv1.Share) {
	for _, u := range reports {
		report := concurrencyReportFromProto(u)
		a := fsm.ShareResponse{Err: report.Validate()}
		if a.Err == nil {
			a, results = results[0], results[1:]
		}
		if a.Err != nil {
			all = append(all, &tkcoordv1.Share{Problem: problemToProto(a.Err)})
			continue
		}
		s := shareToProto(&a.Share)
		s.Terms = termsToProto(&a.Config)
		all = append(all, s)
	}
	return all
}

// PushesToProto converts changed shares to the form in which a WatchResponse carries them.
func PushesToProto(pushes []fsm.SharePush) (all []*tkcoordv1.Share) {
	for _, p := range pushes {
		s := shareToProto(&p.Share)
		s.Policy, s.Key = p.Policy, p.Key
		all = append(all, s)
	}
	return all
}

func shareToProto(s *share.Share) *tkcoordv1.Share {
	return &tkcoordv1.Share{
		Session: uint64(s.Holder), Generation: uint64(s.Generation), Share: s.Share, Recalls: s.Recalls, TtlMs: int64(s.TTL),
		Limit: s.Limit, Holders: s.Holders, OthersInUse: s.Others, Contended: s.Contended, Full: s.Full, Blocked: s.Blocked,
	}
}

func termsToProto(c *concurrency.Config) *tkcoordv1.ShareTerms {
	t := &tkcoordv1.ShareTerms{
		HeartbeatMs: int64(c.Heartbeat), MinLimit: int64(c.MinLimit), MaxLimit: int64(c.MaxLimit), LocalOnly: c.LocalOnly,
		PerKey: c.PerKey,
	}
	if c.Aggregate != "" {
		t.Estimator = &tkcoordv1.Estimator{
			InitialLimit: int64(c.InitialLimit), Algorithm: string(c.Algorithm), RttWindow: int64(c.RTTWindow),
			Smoothing: c.Smoothing, Tolerance: c.Tolerance, BackoffRatio: c.BackoffRatio, Aggregate: string(c.Aggregate),
		}
	}
	return t
}
