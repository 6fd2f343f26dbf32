package transport

import (
	"fmt"
	"slices"
	"testing"
)

func TestKeyChangeLog(t *testing.T) {
	var log KeyChangeLog
	r := log.NewReader()
	expect := func(what string, want []KeyChange, wantMissed bool) {
		t.Helper()
		if got, missed, _ := r.Read(); !slices.Equal(got, want) || missed != wantMissed {
			t.Errorf("%s: %v and missed=%t, want %v and %t", what, got, missed, want, wantMissed)
		}
	}
	// change calls f, which must raise the version of the key p/k and wake the reader.
	change := func(f func()) {
		t.Helper()
		_, _, more := r.Read()
		before := log.Version("p", "k")
		f()
		<-more
		if log.Version("p", "k") <= before {
			t.Error("the key's version has not changed")
		}
	}
	one, all := []KeyChange{{Policy: "p", Key: "k"}}, []KeyChange{{Policy: "p", AllKeys: true}}
	addOneByOne := func(n int) func() {
		return func() {
			for range n {
				log.Add(one)
			}
		}
	}
	expect("a new reader", nil, true)
	expect("no change", nil, false)
	change(addOneByOne(1))
	expect("one key", one, false)
	var batch []KeyChange
	for i := range maxNamedKeys + 1 {
		batch = append(batch, KeyChange{Policy: "p", Key: fmt.Sprint(i)})
	}
	change(func() { log.Add(batch) })
	expect("a large batch", all, false)
	change(addOneByOne(keptKeyChanges))
	expect("a slow reader", all, false)
	change(addOneByOne(keptKeyChanges + 1))
	expect("a reader that has fallen behind", nil, true)
	change(log.AddLoss)
	expect("a restored snapshot", nil, true)
	expect("no further change", nil, false)
}
