package fsm

import (
	"container/heap"

	"github.com/tkcoord/tkcoord/clock"
)

// An agenda says when to look whether records have ended. That may be before their end,
// since a renewal leaves the agenda as it is. So it differs between replicas that restored
// different snapshots, and its order must have no effect on the state.
type agenda[T any] []item[T]

type item[T any] struct {
	at   clock.Millis
	what T
}

func (a *agenda[T]) add(at clock.Millis, what T) { heap.Push(a, item[T]{at, what}) }

// due reports whether next would return an item that is not after now.
func (a agenda[T]) due(now clock.Millis) bool { return len(a) > 0 && a[0].at <= now }

// next removes the earliest item and returns it.
func (a *agenda[T]) next() item[T] { return heap.Pop(a).(item[T]) }

func (a agenda[T]) Len() int           { return len(a) }
func (a agenda[T]) Less(i, j int) bool { return a[i].at < a[j].at }
func (a agenda[T]) Swap(i, j int)      { a[i], a[j] = a[j], a[i] }
func (a *agenda[T]) Push(x any)        { *a = append(*a, x.(item[T])) }

// Pop implements heap.Interface.
func (a *agenda[T]) Pop() any {
	last := len(*a) - 1
	x := (*a)[last]
	*a = (*a)[:last]
	return x
}
