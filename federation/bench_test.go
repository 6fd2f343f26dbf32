package federation

import (
	"fmt"
	"runtime"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/policy"
)

// BenchmarkKeys makes a region request credits for 100,000 new keys of 16 bytes each. It reports
// the cost per key, excluding the Raft log and the network.
func BenchmarkKeys(b *testing.B) {
	const keys = 100_000
	must := (&tree{t: b}).must
	file, err := policy.Parse("test", []byte("version: 2\npolicies: {"+federated(1000, "1m")+"}"))
	must(err)
	for b.Loop() {
		now := func() clock.Millis { return start }
		root, err := fakecluster.New(fakecluster.Config{ID: "root", Clock: now, Policies: file.Policies})
		must(err)
		region, err := fakecluster.New(fakecluster.Config{ID: "us", Clock: now})
		must(err)
		must(root.Commit(fsm.ChangeRegion{Action: fsm.AddRegion, Name: "us"}))
		l := NewLeader("us", 0, region, func() uint64 { return 1 })
		var atRoot time.Duration
		size := 0
		ask := func() {
			for q, due, err := l.Next(); due <= start; q, due, err = l.Next() {
				must(err)
				if q != nil {
					req, begin := wire.RegionExchangeRequest(&q.RegionExchange, q.Parent), time.Now()
					res, err := root.RegionExchange(b.Context(), req)
					must(err)
					atRoot, size = atRoot+time.Since(begin), size+proto.Size(req)+proto.Size(res)
					to, result := wire.RegionExchangeResult(res)
					must(l.HandleReply(q, to, result))
				}
			}
		}
		ask()
		must(l.Mirror(1, file.Policies))
		begin := time.Now()
		for i := range keys {
			l.RecordDemand(start, []fsm.Demand{{Policy: "api", Key: fmt.Sprintf("%016d", i), Holder: 1, Shortfall: 2, Need: 2}})
		}
		ask()
		b.ReportMetric(float64(atRoot)/keys, "root-ns/ask")
		b.ReportMetric(float64(time.Since(begin)-atRoot)/keys, "region-ns/ask")
		b.ReportMetric(float64(size)/keys, "wire-B/ask")
		b.ReportMetric(freed(&l)/keys, "leader-B/key")
		b.ReportMetric(freed(&region)/keys, "region-B/key")
		b.ReportMetric(freed(&root)/keys, "root-B/key")
	}
}

// freed sets *p to nil, and returns how many bytes of memory that frees.
//
//go:noinline
func freed[T any](p **T) float64 {
	var before, after runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&before)
	*p = nil
	runtime.GC()
	runtime.ReadMemStats(&after)
	return float64(before.HeapAlloc) - float64(after.HeapAlloc)
}

// BenchmarkRegionLease measures one lease request of an edge, at a root and in a region.
func BenchmarkRegionLease(b *testing.B) {
	root := newRoot(b, federated(1e15, "1m"))
	us := root.region("us")
	for i := range 100 {
		us.leader.RecordDemand(us.Now(), []fsm.Demand{{Policy: "api", Key: fmt.Sprint(i), Holder: 1, Shortfall: 5, Need: 5}})
	}
	root.runExchanges()
	for _, c := range []*cluster{root, us} {
		b.Run(c.name, func(b *testing.B) {
			x, m := &fsm.Exchange{EdgeID: "e", Incarnation: 1, Seq: 1}, c.load(c.Snapshot())
			for i := range 100 {
				x.Leases = append(x.Leases, fsm.LeaseRequest{Policy: "api", Key: fmt.Sprint(i), Need: 5, Want: 5})
			}
			batch := fsm.Batch{Term: c.term}
			batch.Add(x)
			entry := batch.Finish(c.Now(), 1)
			for b.Loop() {
				if out, err := m.Apply(m.Index()+1, entry, true); err != nil || out.Results[0].Leases[0].Granted != 5 {
					b.Fatal(out, err)
				}
			}
			b.ReportMetric(float64(b.Elapsed())/float64(100*b.N), "ns/ask")
		})
	}
}
