package fsm

import (
	"testing"

	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// A block that ends before its window is not repeated while the key stays exhausted. However the key gets more room, its next
// excess blocks it again.
func TestKeyWithMoreRoomIsBlockedAgain(t *testing.T) {
	raise := KeyChange{Key: "k", Fields: FieldLimit, Record: KeyRecord{Size: policy.Size{Limit: 1050}}}
	for name, giveRoom := range map[string]func(changeJournal){
		"top-up":         func(j changeJournal) { j.must(paymentOf("", 50)) },
		"refund":         func(j changeJournal) { j.must(refundOf("", 50, 0)) },
		"key's limit":    func(j changeJournal) { j.must(&SetKeys{Policy: "p", Changes: []KeyChange{raise}}) },
		"policy's limit": func(j changeJournal) { j.change("limit: 1050, period: month, blockFor: 1h") },
	} {
		t.Run(name, func(t *testing.T) {
			j := newChangeJournal(t, perMonth+", blockFor: 1h")
			j.wantLeft("k", 1000)
			giveRoom(j)
			j.wantLeft("k", 0)
			j.pass(oneHour)
			j.wantLeft("k", 50)
			for _, want := range []strategy.Reason{strategy.ReasonBlocked, strategy.ReasonLimit} {
				if d := j.must(NewCheck("p", 1, "k")).Decisions[0]; d.Reason != want {
					t.Errorf("got %+v, want the reason %v", d, want)
				}
				j.pass(oneHour)
			}
		})
	}
}
