package cli

import (
	"context"
	"crypto/sha512"
	"encoding/base64"
	"encoding/binary"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

var (
	nodeMemory  = flag.Int64("node-memory", 0, "flood nodes that the kernel limits to this many MiB; needs writable control groups")
	floodNodes  = flag.Int("flood-nodes", 3, "the number of those nodes, 1 or 3")
	floodKeyLen = flag.Int("flood-key-length", 200, "the length of the keys of those floods, at most 255")
)

// memoryGroups is the environment variable that makes a child enter a control group of its own, below the directory in its value.
// memoryGroupLimit has the limit of that group in bytes.
const (
	memoryGroups     = "TEST_MEMORY_GROUPS"
	memoryGroupLimit = "TEST_MEMORY_LIMIT"
)

// enterMemoryGroup moves this process into a new control group if the environment asks for that. The kernel kills the process if
// it exceeds the group's limit.
func enterMemoryGroup() error {
	parent := os.Getenv(memoryGroups)
	if parent == "" {
		return nil
	}
	dir := filepath.Join(parent, strconv.Itoa(os.Getpid()))
	if err := os.Mkdir(dir, 0o755); err != nil {
		return err
	}
	limitFile := "memory.max"
	if _, err := os.Stat(filepath.Join(dir, limitFile)); err != nil {
		limitFile = "memory.limit_in_bytes" // version 1 of control groups
	}
	if err := os.WriteFile(filepath.Join(dir, limitFile), []byte(os.Getenv(memoryGroupLimit)), 0); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(dir, "cgroup.procs"), []byte("0"), 0)
}

// limitMemoryOfChildren limits each child that the test starts from now on to the given bytes.
func limitMemoryOfChildren(t *testing.T, bytes int64) {
	own, _ := os.ReadFile("/proc/self/cgroup")
	parent := "/sys/fs/cgroup"
	if v1 := regexp.MustCompile(`(?m)^\d+:memory:(.*)$`).FindSubmatch(own); v1 != nil {
		parent = filepath.Join(parent, "memory", string(v1[1]))
	}
	dir, err := os.MkdirTemp(parent, "tkcoord-test-")
	if err != nil {
		testenv.SkipMissing(t, "quota", err)
	}
	t.Cleanup(func() {
		groups, _ := filepath.Glob(filepath.Join(dir, "[0-9]*"))
		for _, group := range append(groups, dir) {
			if err := os.Remove(group); err != nil {
				t.Error(err)
			}
		}
	})
	if parent == "/sys/fs/cgroup" {
		if err := os.WriteFile(filepath.Join(dir, "cgroup.subtree_control"), []byte("+memory"), 0); err != nil {
			testenv.SkipMissing(t, "quota", err)
		}
	}
	t.Setenv(memoryGroups, dir)
	t.Setenv(memoryGroupLimit, strconv.FormatInt(bytes, 10))
}

// floodKey returns the i-th key of a flood. The keys are random, so that a snapshot cannot compress them.
func floodKey(i int) string {
	var random []byte
	for part := uint64(0); len(random) < *floodKeyLen; part++ {
		sum := sha512.Sum512(binary.AppendUvarint(binary.AppendUvarint(nil, uint64(i)), part))
		random = append(random, sum[:]...)
	}
	return base64.RawURLEncoding.EncodeToString(random)[:*floodKeyLen]
}

// keysPerCall is the number of keys in each call of a flood that can name many.
const keysPerCall = 500

// floodKeys returns the keys of the i-th call of a flood.
func floodKeys(i int) []string {
	keys := make([]string, keysPerCall)
	for k := range keys {
		keys[k] = floodKey(i*keysPerCall + k)
	}
	return keys
}

// A floodConn is the connection of a flood. It fails the test if the cluster refuses a call as a mistake of the caller, because such a
// call creates no records.
type floodConn struct {
	*grpc.ClientConn
	t *testing.T
}

func (c floodConn) Invoke(ctx context.Context, method string, req, res any, options ...grpc.CallOption) error {
	err := c.ClientConn.Invoke(ctx, method, req, res, options...)
	mistakes := []codes.Code{codes.InvalidArgument, codes.NotFound, codes.PermissionDenied, codes.Unimplemented}
	if slices.Contains(mistakes, status.Code(err)) && !c.t.Failed() {
		c.t.Errorf("%s: %v", method, err)
	}
	return err
}

// A floodCall makes the i-th call of a flood under a policy. It returns no error, because a full or restarting cluster refuses calls.
type floodCall func(ctx context.Context, conn floodConn, policy string, i int)

func floodWithKeys(ctx context.Context, conn floodConn, policy string, i int) {
	_, _ = throttlekitv1.NewRateLimiterClient(conn).CheckMany(ctx, &throttlekitv1.CheckManyRequest{Policy: policy, Keys: floodKeys(i)})
}

func floodWithLeases(ctx context.Context, conn floodConn, policy string, i int) {
	const edgesPerKey = 4
	req := &tkcoordv1.ExchangeRequest{EdgeId: fmt.Sprint("edge-", i%edgesPerKey), Incarnation: 1, Seq: 1}
	for _, key := range floodKeys(i / edgesPerKey) {
		req.LeaseRequests = append(req.LeaseRequests, &tkcoordv1.LeaseRequest{Policy: policy, Key: escrow.KeyOf(key), Need: 1, Want: 1})
	}
	_, _ = tkcoordv1.NewEdgeClient(conn).Exchange(ctx, req)
}

func floodWithShares(ctx context.Context, conn floodConn, policy string, i int) {
	req := &tkcoordv1.ExchangeRequest{EdgeId: "edge", Incarnation: 1, Seq: uint64(time.Now().Unix())}
	for keys := range slices.Chunk(floodKeys(i), 250) {
		req.ConcurrencyReports = nil
		for _, key := range keys {
			report := &tkcoordv1.ConcurrencyReport{Policy: policy, Key: escrow.KeyOf(key), Want: 1}
			req.ConcurrencyReports = append(req.ConcurrencyReports, report)
		}
		_, _ = tkcoordv1.NewEdgeClient(conn).Exchange(ctx, req)
	}
}

func floodWithKeyRecords(ctx context.Context, conn floodConn, policy string, i int) {
	req := &tkcoordv1.SetKeysRequest{Policy: policy}
	for _, key := range floodKeys(i) {
		req.Changes = append(req.Changes, &tkcoordv1.KeyChange{Key: key, Record: &tkcoordv1.KeyRecord{Limit: new(int64(5)), Note: key}})
	}
	_, _ = tkcoordv1.NewKeysClient(conn).SetKeys(ctx, req)
	floodWithKeys(ctx, conn, policy, i)
}

// floodWithRecordsOfCaller creates one record of each kind that belongs to a caller.
func floodWithRecordsOfCaller(ctx context.Context, conn floodConn, _ string, i int) {
	key, limiter, edges := floodKey(i), throttlekitv1.NewRateLimiterClient(conn), tkcoordv1.NewEdgeClient(conn)
	ticket := binary.BigEndian.AppendUint64(make([]byte, 8), uint64(i))
	_, _ = edges.Exchange(ctx, &tkcoordv1.ExchangeRequest{EdgeId: key[:min(len(key), 60)], Incarnation: 1, Seq: 1})
	_, _ = edges.Acquire(ctx, &tkcoordv1.AcquireRequest{EdgeId: "edge", Policy: "locks", Key: key, Ticket: ticket, N: 1, TtlMs: 30_000})
	_, _ = limiter.Admit(ctx, &throttlekitv1.AdmitRequest{Policy: "locks", Key: key + "."})
	refund := &tkcoordv1.RefundKeyRequest{Policy: "calm", Key: key, Amount: 1, Reference: key, Now: true}
	_, _ = tkcoordv1.NewKeysClient(conn).RefundKey(ctx, refund)
	parts := slices.Repeat([]*tkcoordv1.ChargePart{{Policy: "calm", Key: floodKey(0), Cost: 1, Estimate: true}}, 16)
	_, _ = tkcoordv1.NewChargesClient(conn).Charge(ctx,
		&tkcoordv1.ChargeRequest{Parts: parts, Reservation: &tkcoordv1.ReservationTerms{}, IdempotencyKey: strconv.Itoa(i)})
}

// TestFloodsStayWithinTheMemory fills the default maximum state size of a cluster with each kind of record, under a limit that the kernel
// enforces. While the flood goes on changing all records, the nodes must survive everything else that takes memory.
func TestFloodsStayWithinTheMemory(t *testing.T) {
	if *nodeMemory == 0 {
		t.Skip("takes several minutes: run with -node-memory")
	}
	const window = "limit: 1000000000, period: 100d"
	for _, tt := range []struct {
		name, policy string
		call         floodCall
		// alsoOfCaller is true if the reserve for the records of callers is flooded too.
		alsoOfCaller bool
	}{
		{name: "fixed windows and the records of callers", policy: window, call: floodWithKeys, alsoOfCaller: true},
		{name: "calendar windows", policy: "limit: 1000000000, period: year", call: floodWithKeys},
		{name: "rate states", policy: "strategy: gcra, limit: 1000, period: 100d", call: floodWithKeys},
		{name: "sliding logs", policy: "strategy: slidingWindowLog, limit: 1000, period: 1d", call: floodWithKeys},
		{name: "tenants", policy: window + ", fairShare: true", call: floodWithKeys},
		{name: "blocks", policy: "limit: 1, period: 100d, blockFor: 1d", call: floodWithKeys},
		{name: "leases", policy: window, call: floodWithLeases},
		{name: "pending units", policy: "strategy: gcra, limit: 1000000, period: 1d", call: floodWithLeases},
		{name: "shares", policy: "concurrency: {limit: 10, perKey: true}", call: floodWithShares},
		{name: "key records", policy: window, call: floodWithKeyRecords},
	} {
		t.Run(tt.name, func(t *testing.T) {
			limitMemoryOfChildren(t, *nodeMemory<<20)
			f := newMemoryFlood(t, tt.policy)
			f.start(tt.call, len(floodedPolicies))
			f.await("the flooded policies have no more room", func() bool { return f.isFull("policy") })
			if tt.alsoOfCaller {
				f.start(floodWithRecordsOfCaller, 32)
				f.await("the caller has no more room", func() bool { return f.isFull("caller") })
			}
			f.rewrite()
			f.readWholeState()
			if len(f.nodes) > 1 {
				f.catchUpFromSnapshot()
			}
			f.restartAll()
		})
	}
}

// floodedPolicies are the policies under which a memoryFlood runs. Three policies fill more of the maximum size than one can.
var floodedPolicies = []string{"p1", "p2", "p3"}

// A memoryFlood is a cluster under a flood.
type memoryFlood struct {
	*children
	t      *testing.T
	admins *admins
	// conn leads to the first node.
	conn floodConn

	ctx     context.Context
	stop    context.CancelFunc
	running sync.WaitGroup
	// calls is the highest number of a call so far. If cycle is not 0, the calls are repeated from that number on.
	calls, cycle atomic.Int64
	// peak is the most resident memory of any node, in bytes.
	peak int64
}

func newMemoryFlood(t *testing.T, definition string) *memoryFlood {
	policies := "version: 2\npolicies:\n  calm: {limit: 1000000000, period: 100d}\n  locks: {concurrency: {limit: 10, perKey: true}}\n" +
		"  sketched: {limit: 1000000000, period: 100d, maxKeys: 20000}\n"
	for _, name := range floodedPolicies {
		policies += fmt.Sprintf("  %s: {%s}\n", name, definition)
	}
	maxSize := capacity.LayoutOf(*floodNodes).MaxStateSizeFor(*nodeMemory << 20)
	var initArgs []string
	if *floodNodes == 1 { // Only a standalone node chooses this size by itself.
		initArgs = []string{"--max-state-bytes", strconv.FormatInt(maxSize, 10)}
	}
	f := &memoryFlood{t: t, children: startChildren(t, []string{"a", "b", "c"}[:*floodNodes], policies, initArgs...)}
	f.admins, f.conn = newAdmins(t, f.children), floodConn{f.dial(t)[0], t}
	f.ctx, f.stop = context.WithCancel(t.Context())
	t.Cleanup(f.running.Wait) // The test's context has ended by then.
	if got := f.state().GetMaxBytes(); got != maxSize {
		t.Fatalf("tkcoord init has chosen a maximum state size of %d bytes, want %d", got, maxSize)
	}
	return f
}

// start makes calls on the given number of goroutines, which take turns among the flooded policies, until f.stop is called.
func (f *memoryFlood) start(call floodCall, goroutines int) {
	perPolicy := (goroutines + len(floodedPolicies) - 1) / len(floodedPolicies)
	for g := range goroutines {
		f.running.Go(func() {
			for i := g / len(floodedPolicies); f.ctx.Err() == nil; i += perPolicy {
				number := i
				if goroutines > len(floodedPolicies) {
					number = i*len(floodedPolicies) + g%len(floodedPolicies)
				} else if cycle := int(f.cycle.Load()); cycle > 0 {
					number = i % cycle
				} else {
					f.calls.Store(int64(i))
				}
				call(f.ctx, f.conn, floodedPolicies[g%len(floodedPolicies)], number)
				time.Sleep(time.Millisecond) // Calls fail at once while a node is down.
			}
		})
	}
}

// rewrite makes the flood change the records that it has created, so that each view of the state needs its own copy of them. It also
// starts to fill a sketch and the log.
func (f *memoryFlood) rewrite() {
	f.cycle.Store(f.calls.Load() + 1)
	f.running.Go(func() {
		for i := 0; f.ctx.Err() == nil; i++ {
			floodWithKeys(f.ctx, f.conn, "sketched", i)
			time.Sleep(time.Millisecond)
		}
	})
}

// state returns the size of the state at the first node, or nil if that does not respond.
func (f *memoryFlood) state() *tkcoordv1.StateUsage {
	res, _ := f.admins.clients["a"].Status(f.t.Context(), &tkcoordv1.StatusRequest{})
	return res.GetState()
}

// isFull reports whether the largest user of a kind has less room than one call of a flood needs.
func (f *memoryFlood) isFull(kind string) bool {
	users := f.state().GetLargestUsers()
	i := slices.IndexFunc(users, func(u *tkcoordv1.StateUser) bool { return u.Kind == kind })
	return i >= 0 && users[i].RoomBytes < 512<<10
}

// await waits until cond is true, and fails the test if a node ends meanwhile.
func (f *memoryFlood) await(what string, cond func() bool) {
	f.t.Helper()
	const timeout = 10 * time.Minute
	for begin := time.Now(); ; time.Sleep(100 * time.Millisecond) {
		isDone := cond()
		for _, n := range f.nodes {
			if n.cmd != nil && n.gone() {
				f.t.Fatalf("node %s has ended (%v) before %s", n.name, n.state, what)
			}
			f.notePeak(n)
		}
		if isDone {
			return
		}
		if time.Since(begin) > timeout {
			f.t.Fatalf("not within %v: %s; the state is %v", timeout, what, f.state())
		}
	}
}

var peakResident = regexp.MustCompile(`VmHWM:\s*(\d+) kB`)

func (f *memoryFlood) notePeak(n *child) {
	if n.cmd == nil {
		return
	}
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", n.cmd.Process.Pid))
	if m := peakResident.FindSubmatch(status); m != nil {
		kibibytes, _ := strconv.ParseInt(string(m[1]), 10, 64)
		f.peak = max(f.peak, kibibytes<<10)
	}
}

// stopNode kills a node, whose end await then does not report.
func (f *memoryFlood) stopNode(n *child) {
	f.notePeak(n)
	n.kill()
	n.cmd = nil
}

func snapshotsOf(n *child) int { return strings.Count(n.out.String(), "snapshot written") }

// readWholeState runs a digest, scans and a backup at the same time, again and again, until each node has also written a snapshot.
func (f *memoryFlood) readWholeState() {
	args := []string{
		"--addr", strings.Join(f.addresses(), ","), "--timeout", "5m",
		"--tls-ca", f.tls.CA, "--tls-cert", f.tls.Cert, "--tls-key", f.tls.Key,
	}
	var readers sync.WaitGroup
	var finished atomic.Int64
	reads := [][]string{
		{"operator", "digest"},
		{"key", "list", "p1", "--all", "--limit", "10"},
		{"policy", "preview", "-f", fileOf(f.t, "changed.yaml", "version: 2\npolicies:\n  p2: {limit: 1, period: 1m}\n")},
		{"snapshot", "save", filepath.Join(f.t.TempDir(), "backup")},
	}
	var before []int
	for _, n := range f.nodes {
		before = append(before, snapshotsOf(n))
	}
	for _, read := range reads {
		readers.Go(func() {
			defer finished.Add(1)
			var out output
			if code := run(f.ctx, slices.Concat(read, args), nil, &out, &out); code != exitDone && f.ctx.Err() == nil {
				f.t.Errorf("tkcoord %s ended with %d: %s", strings.Join(read, " "), code, &out)
			}
		})
	}
	defer readers.Wait()
	f.await("the state has been read and written", func() bool {
		for i, n := range f.nodes {
			if snapshotsOf(n) == before[i] {
				return false
			}
		}
		return finished.Load() == int64(len(reads))
	})
}

// catchUpFromSnapshot makes a follower that has the whole state in its memory install the leader's snapshot.
func (f *memoryFlood) catchUpFromSnapshot() {
	leader := f.named(f.t, f.admins.leader(f.t))
	follower := f.nodes[2]
	if follower == leader {
		follower = f.nodes[1]
	}
	f.stopNode(follower)
	// The leader keeps at most --trailing-bytes, which is twice --snapshot-bytes, of the entries before its snapshot.
	before := snapshotsOf(leader)
	f.await("the leader has trimmed its log", func() bool { return snapshotsOf(leader) >= before+4 })
	follower.start()
	f.await("the follower has installed a snapshot", func() bool {
		return strings.Count(follower.out.String(), "restored from snapshot") > 1
	})
	f.stop()
	f.await("the follower is ready", follower.ready)
}

// restartAll kills and starts all nodes, which must then decide the requests of another policy exactly.
func (f *memoryFlood) restartAll() {
	f.stop()
	f.running.Wait()
	state := f.state()
	for _, n := range f.nodes {
		f.stopNode(n)
	}
	begin := time.Now()
	var starting sync.WaitGroup
	for _, n := range f.nodes {
		starting.Go(n.run)
	}
	starting.Wait()
	client := throttlekitv1.NewRateLimiterClient(f.conn)
	f.await("the restarted cluster decides", func() bool {
		res, err := client.Check(f.t.Context(), &throttlekitv1.CheckRequest{Policy: "calm", Key: "new"})
		return err == nil && res.Decision.Allowed
	})
	took := time.Since(begin)
	f.await("all nodes are ready", func() bool { return !slices.ContainsFunc(f.nodes, func(n *child) bool { return !n.ready() }) })
	res, _ := f.admins.clients["a"].Status(f.t.Context(), &tkcoordv1.StatusRequest{})
	f.t.Logf("%d keys in %s of at most %s; a node took at most %s; the restart took %v", res.GetBudgets(),
		capacity.FormatBytes(state.GetUsedBytes()), capacity.FormatBytes(state.GetMaxBytes()),
		capacity.FormatBytes(f.peak), took.Round(100*time.Millisecond))
}
