package concurrency

// A sample is one RTT with its sequence number, which starts at 1.
type sample struct {
	seq uint64
	rtt Millis
}

// A slidingMin tracks the minimum RTT over a sliding window of samples, using a monotonic queue. It
// stores only the samples that can still become the minimum: those that are lower than every later
// sample.
//
// Invariant: seq and rtt increase from the front of the queue to the back.
type slidingMin struct {
	// seq is the sequence number of the latest sample, or 0 before the first.
	seq uint64
	// ring is the queue's buffer. Its length is 0 or a power of two.
	ring []sample
	// head is the index in ring of the front of the queue, and n is the length of the queue.
	head int
	n    int
}

// at returns the i-th sample from the front.
func (w *slidingMin) at(i int) *sample { return &w.ring[(w.head+i)&(len(w.ring)-1)] }

// push adds a sample and returns the minimum RTT in the sliding window, whose length in samples is
// window.
func (w *slidingMin) push(rtt Millis, window int) Millis {
	w.seq++
	for w.n > 0 && w.at(w.n-1).rtt >= rtt {
		w.n--
	}
	for w.n > 0 && w.seq-w.at(0).seq >= uint64(window) {
		w.head = (w.head + 1) & (len(w.ring) - 1)
		w.n--
	}
	w.put(sample{w.seq, rtt})
	return w.at(0).rtt
}

// put appends a sample at the back.
func (w *slidingMin) put(s sample) {
	if w.n == len(w.ring) {
		w.grow()
	}
	w.n++
	*w.at(w.n - 1) = s
}

func (w *slidingMin) grow() {
	ring := make([]sample, max(4, 2*len(w.ring)))
	for i := range w.n {
		ring[i] = *w.at(i)
	}
	w.ring, w.head = ring, 0
}
