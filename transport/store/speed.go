package store

import (
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// A disk is judged by the time that it spends on slow appends, because a percentile of the appends would
// miss a disk that stalls for seconds between short bursts. Each append stands for its duration and the idle
// time before it. A slow append adds that time to a balance, and a fast append subtracts it. The disk
// becomes slow when the balance reaches slowAfter, and is fast again when the balance reaches zero.
const (
	// slowAppend is the duration from which an append is slow.
	slowAppend = 100 * time.Millisecond
	// slowAppendBytes is the size up to which slowAppend applies. A larger append, such as that of a follower
	// that catches up, may take proportionally longer.
	slowAppendBytes = 1 << 20
	slowAfter       = 5 * time.Second
	// maxIdleWeight bounds the idle time for which an append stands, and maxAppendWeight bounds the whole
	// time. It therefore takes at least three appends to change the verdict, however long they are.
	maxIdleWeight   = time.Second
	maxAppendWeight = 2 * time.Second
	// latencyWindow is the time over which Speed.Latency is averaged.
	latencyWindow = time.Second
)

// A SpeedLevel is the verdict on the recent appends to a log. Its values are those of tkcoordv1.DiskSpeedLevel.
type SpeedLevel int

// These are the values of SpeedLevel. The level changes only with appends.
const (
	Unmeasured SpeedLevel = iota // nothing was appended since the store was opened
	Fast                         // fast appends have made up for all slow ones
	Suspect                      // some appends were slow, but too few for a verdict
	Slow                         // the appends have stayed slow for several seconds, and have not recovered since
)

// Speed describes how quickly the disk completes appends to the log.
type Speed struct {
	Level SpeedLevel
	// Latency is a moving average of the duration of an append, including its sync.
	Latency time.Duration
	// Recoveries counts the changes from Slow to Fast since the store was opened. Other nodes are not told it.
	Recoveries uint64
}

// A speedMeter is a log store that measures its appends. It is safe for concurrent use, provided that there is
// only one append at a time.
type speedMeter struct {
	raft.LogStore

	mu      sync.Mutex // guards the fields below
	history speedHistory
	// begun is when the append in flight began, or zero if there is none. size is its size in bytes.
	begun time.Time
	size  int64
}

// A speedHistory summarizes the appends that have ended.
type speedHistory struct {
	Speed
	balance time.Duration // in [0, slowAfter]
	lastEnd time.Time
}

// StoreLog implements raft.LogStore, as does StoreLogs.
func (m *speedMeter) StoreLog(entry *raft.Log) error { return m.StoreLogs([]*raft.Log{entry}) }

func (m *speedMeter) StoreLogs(entries []*raft.Log) error {
	var size int64
	for _, e := range entries {
		size += entrySize(e)
	}
	m.mu.Lock()
	m.begun, m.size = time.Now(), size
	m.mu.Unlock()
	err := m.LogStore.StoreLogs(entries)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.history, _ = m.history.addAppend(m.begun, time.Now(), m.size)
	m.begun = time.Time{}
	return err
}

// addAppend returns the history after an append of size bytes, and reports whether that append was slow.
func (h speedHistory) addAppend(begun, ended time.Time, size int64) (_ speedHistory, isSlow bool) {
	took := ended.Sub(begun)
	weight := min(took+min(begun.Sub(h.lastEnd), maxIdleWeight), maxAppendWeight)
	latency := time.Duration(float64(took) / max(1, float64(size)/slowAppendBytes))
	h.Latency += time.Duration(float64(latency-h.Latency) * min(1, float64(weight)/float64(latencyWindow)))
	isSlow = latency >= slowAppend
	if !isSlow {
		weight = -weight
	}
	h.balance, h.lastEnd = min(max(h.balance+weight, 0), slowAfter), ended
	switch {
	case h.balance == 0 && h.Level == Slow:
		h.Level = Fast
		h.Recoveries++
	case h.balance == 0:
		h.Level = Fast
	case h.balance == slowAfter:
		h.Level = Slow
	case h.Level != Slow:
		h.Level = Suspect
	}
	return h, isSlow
}

// Speed returns the speed of the recent appends to the log. An append in flight counts as soon as it is slow.
// Speed does not wait for the disk, and is safe for concurrent use.
func (s *Store) Speed() Speed {
	m := &s.meter
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.begun.IsZero() {
		return m.history.Speed
	}
	h, isSlow := m.history.addAppend(m.begun, time.Now(), m.size)
	if !isSlow {
		return m.history.Speed
	}
	h.Latency = max(h.Latency, m.history.Latency) // The append's duration is only a lower bound.
	return h.Speed
}
