package federation

import "container/list"

// A fairQueue keeps the values of each policy in the order of their arrival, and lets the policies
// take turns. The zero fairQueue is empty. It is not safe for concurrent use.
type fairQueue[T any] struct {
	policies map[string]*policyQueue
	// turns holds a *policyQueue for each policy that has values. The policy in front is next.
	turns list.List
	size  int
}

// A policyQueue holds the values of one policy.
type policyQueue struct {
	name   string
	values list.List
	turn   *list.Element // the place in fairQueue.turns
}

// push adds v behind the other values of its policy, and returns the argument for remove.
func (q *fairQueue[T]) push(policy string, v T) *list.Element {
	p := q.policies[policy]
	if p == nil {
		if q.policies == nil {
			q.policies = make(map[string]*policyQueue)
		}
		p = &policyQueue{name: policy}
		q.policies[policy], p.turn = p, q.turns.PushBack(p)
	}
	q.size++
	return p.values.PushBack(v)
}

// remove removes and returns a value that is in the queue.
func (q *fairQueue[T]) remove(policy string, place *list.Element) T {
	p := q.policies[policy]
	v := p.values.Remove(place).(T)
	q.size--
	if p.values.Len() == 0 {
		q.turns.Remove(p.turn)
		delete(q.policies, policy)
	}
	return v
}

// nextTurn returns the first policy that has values and is eligible, and moves it behind the others.
// If eligible is nil, all policies are eligible.
func (q *fairQueue[T]) nextTurn(eligible func(policy string) bool) (policy string, ok bool) {
	for turn := q.turns.Front(); turn != nil; turn = turn.Next() {
		if p := turn.Value.(*policyQueue); eligible == nil || eligible(p.name) {
			q.turns.MoveToBack(turn)
			return p.name, true
		}
	}
	return "", false
}

// pop removes and returns the oldest value of a policy that has values.
func (q *fairQueue[T]) pop(policy string) T {
	return q.remove(policy, q.policies[policy].values.Front())
}

// lenOf returns the number of values of a policy.
func (q *fairQueue[T]) lenOf(policy string) int {
	if p := q.policies[policy]; p != nil {
		return p.values.Len()
	}
	return 0
}

// eachOldest calls f with the oldest value of each policy.
func (q *fairQueue[T]) eachOldest(f func(T)) {
	for _, p := range q.policies {
		f(p.values.Front().Value.(T))
	}
}
