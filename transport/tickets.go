package transport

import (
	"slices"
	"sync"

	"github.com/tkcoord/tkcoord/fsm"
)

// ticketWatchers has a channel for each call that waits for permits at this node. The zero value has none. It is safe for
// concurrent use.
type ticketWatchers struct {
	mu       sync.Mutex
	byTicket map[fsm.TicketID][]chan struct{} // A retry can wait beside the call that it repeats.
}

// WatchTicket returns a channel that receives a value whenever the ticket's wait may have ended; see fsm.Machine.TicketStatus. The
// caller must call stop.
func (r *Replica) WatchTicket(id fsm.TicketID) (changed <-chan struct{}, stop func()) {
	w, own := &r.tickets, make(chan struct{}, 1)
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.byTicket == nil {
		w.byTicket = make(map[fsm.TicketID][]chan struct{})
	}
	w.byTicket[id] = append(w.byTicket[id], own)
	return own, func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.byTicket[id] = slices.DeleteFunc(w.byTicket[id], func(c chan struct{}) bool { return c == own })
		if len(w.byTicket[id]) == 0 {
			delete(w.byTicket, id)
		}
	}
}

// wakeTicket wakes the watchers of one ticket.
func (w *ticketWatchers) wakeTicket(id fsm.TicketID) {
	w.mu.Lock()
	defer w.mu.Unlock()
	wakeWatchers(w.byTicket[id])
}

// wakeAll wakes the watchers of all tickets.
func (w *ticketWatchers) wakeAll() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, watchers := range w.byTicket {
		wakeWatchers(watchers)
	}
}

func wakeWatchers(watchers []chan struct{}) {
	for _, c := range watchers {
		select {
		case c <- struct{}{}:
		default:
		}
	}
}
