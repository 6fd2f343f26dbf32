// Package fairqueue has a queue in which policies take turns, so that a flood under one policy does not
// delay the others.
package fairqueue

import "container/list"

// A Queue keeps the values of each policy in the order of their arrival, and lets the policies
// take turns. The zero Queue is empty. It is not safe for concurrent use.
type Queue[T any] struct {
	policies map[string]*policyQueue
	// turns holds a *policyQueue for each policy that has values. The policy in front is next.
	turns list.List
	size  int
}

// A policyQueue holds the values of one policy.
type policyQueue struct {
	name   string
	values list.List
	turn   *list.Element // the place in Queue.turns
}

// Push adds v behind the other values of its policy, and returns the argument for Remove.
func (q *Queue[T]) Push(policy string, v T) *list.Element {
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

// Remove removes and returns a value that is in the queue.
func (q *Queue[T]) Remove(policy string, place *list.Element) T {
	p := q.policies[policy]
	v := p.values.Remove(place).(T)
	q.size--
	if p.values.Len() == 0 {
		q.turns.Remove(p.turn)
		delete(q.policies, policy)
	}
	return v
}

// NextTurn returns the first policy that has values and is eligible, and moves it behind the others.
// If eligible is nil, all policies are eligible.
func (q *Queue[T]) NextTurn(eligible func(policy string) bool) (policy string, ok bool) {
	for turn := q.turns.Front(); turn != nil; turn = turn.Next() {
		if p := turn.Value.(*policyQueue); eligible == nil || eligible(p.name) {
			q.turns.MoveToBack(turn)
			return p.name, true
		}
	}
	return "", false
}

// Pop removes and returns the oldest value of a policy that has values.
func (q *Queue[T]) Pop(policy string) T {
	return q.Remove(policy, q.policies[policy].values.Front())
}

// Len returns the number of values.
func (q *Queue[T]) Len() int { return q.size }

// LenOf returns the number of values of a policy.
func (q *Queue[T]) LenOf(policy string) int {
	if p := q.policies[policy]; p != nil {
		return p.values.Len()
	}
	return 0
}

// EachOldest calls f with the oldest value of each policy.
func (q *Queue[T]) EachOldest(f func(T)) {
	for _, p := range q.policies {
		f(p.values.Front().Value.(T))
	}
}
