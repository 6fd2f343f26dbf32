package transport

import (
	"slices"

	"github.com/tkcoord/tkcoord/fsm"
)

// A Waiter is the place of one request in this node's queue for a budget whose credits are being
// recalled. The replica wakes the waiters of a budget in order of arrival, as the returned credits cover
// them. When all holders have answered and those waiters have left, it wakes the rest, which will be
// denied. A Waiter must be used by one goroutine at a time.
type Waiter struct {
	replica *Replica

	// Replica.mu guards the fields below.

	wait fsm.Wait
	// index is that of the entry that made the request wait. Earlier states do not show its recall.
	index uint64
	// woken is closed when the request should be proposed again. It is nil from then on.
	woken chan struct{}
}

// maxWaitersPerBudget bounds one queue, whose length determines how long a wakeup delays the log.
const maxWaitersPerBudget = 8192

// NewWaiter returns a Waiter that is in no queue. The caller must call Leave when it is done.
func (r *Replica) NewWaiter() *Waiter { return &Waiter{replica: r} }

// Await queues the request for wait.Budget, or keeps its place if it is in that queue already. index
// is the log index of the entry whose result had wait. The channel is closed when the request should be
// proposed again; the caller must also do that at wait.Deadline. It is nil if the queue is full.
func (w *Waiter) Await(wait *fsm.Wait, index uint64) <-chan struct{} {
	r := w.replica
	r.mu.Lock()
	defer r.mu.Unlock()
	if w.wait.Budget != wait.Budget {
		r.removeWaiter(w)
		if len(r.waiters[wait.Budget]) >= maxWaitersPerBudget {
			return nil
		}
		if wait.Budget != "" {
			r.waiters[wait.Budget] = append(r.waiters[wait.Budget], w)
		}
	}
	woken := make(chan struct{})
	w.wait, w.index, w.woken = *wait, index, woken
	r.wakeWaiters(wait.Budget)
	return woken
}

// Leave removes the request from its queue, which may make it the turn of later requests.
func (w *Waiter) Leave() {
	w.replica.mu.Lock()
	defer w.replica.mu.Unlock()
	w.replica.removeWaiter(w)
}

// removeWaiter removes w from its queue, if it is in one. r.mu must be held.
func (r *Replica) removeWaiter(w *Waiter) {
	budget := w.wait.Budget
	w.wait.Budget = ""
	rest := slices.DeleteFunc(r.waiters[budget], func(other *Waiter) bool { return other == w })
	if len(rest) == 0 {
		delete(r.waiters, budget)
		return
	}
	r.waiters[budget] = rest
	r.wakeWaiters(budget)
}

// wakeWaiters wakes the waiters of a budget whose turn has come. r.mu must be held.
func (r *Replica) wakeWaiters(budget fsm.BudgetID) {
	queue := r.waiters[budget]
	// Waiters that have been woken go first. Until they have left, this replica may not show the credits
	// that they have taken, and a later waiter could overtake them.
	if len(queue) == 0 || slices.ContainsFunc(queue, func(w *Waiter) bool { return w.woken == nil }) {
		return
	}
	available, awaitsAnswers := r.machine.RecallProgress(&queue[0].wait)
	wake := func(w *Waiter) bool {
		if w.index > r.machine.Index() {
			return false
		}
		close(w.woken)
		w.woken = nil
		return true
	}
	covered := false
	for _, w := range queue {
		if w.wait.Cost <= available && wake(w) {
			available, covered = available-w.wait.Cost, true
		}
	}
	if !covered && !awaitsAnswers {
		for _, w := range queue {
			wake(w)
		}
	}
}
