package history

// A BookEntry is one line of the books that a client keeps about the paid requests of its customers. A request has one entry of each
// kind for each of its parts.
type BookEntry struct {
	Kind   BookKind `json:"kind"`
	Policy string   `json:"policy"`
	Key    string   `json:"key"`
	Units  int64    `json:"n"`
}

// A BookKind says what a BookEntry records.
type BookKind string

// The kinds of entries. Each reaches the file before the client goes on.
const (
	// Requested is written before a request is sent, with the most that the request can be charged.
	Requested BookKind = "requested"
	// Served has the real cost of a request that the client has served, and Unused the rest of its estimate.
	Served BookKind = "served"
	Unused BookKind = "unused"
	// Undone is written when the cluster has confirmed an undo, whether or not it had charged the request.
	Undone BookKind = "undone"
	// Recovered is written in addition if the undo has given back a charge whose response never reached the application.
	Recovered BookKind = "recovered"
	// Abandoned has the cost of a request whose undo or settlement has failed for good.
	Abandoned BookKind = "abandoned"
	// Purchased has the units of a key's only top-up, which several clients may repeat. It is written before the top-up is sent.
	Purchased BookKind = "purchased"
)

// Book records an entry of the client's books.
func (w *Writer) Book(e BookEntry) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.put(line{Book: &e})
	w.flush()
}
