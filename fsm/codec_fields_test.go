package fsm

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"slices"
	"strings"
	"testing"
)

// exampleFields has an optional field of each type.
type exampleFields struct {
	number uint64
	text   string
	flag   bool
}

func (x exampleFields) encode() []byte {
	return appendEndOfFields(appendFlagField(appendStringField(appendNumberField(nil, 1, x.number), 2, x.text), 3, x.flag))
}

func decodeExampleFields(b []byte) (exampleFields, error) {
	r := reader{buf: b}
	x := exampleFields{r.numberField(1, 300), string(r.bytesField(2, 2)), r.hasField(3)}
	r.endOfFields()
	if len(r.buf) > 0 {
		r.fail("bytes are left")
	}
	return x, r.err
}

func TestOptionalFieldsRoundTrip(t *testing.T) {
	for fields, want := range map[exampleFields]string{
		{}:              "\x00",
		{number: 300}:   "\x01\xac\x02\x00",
		{text: "\x00"}:  "\x02\x01\x00\x00",
		{flag: true}:    "\x03\x00",
		{3, "ab", true}: "\x01\x03\x02\x02ab\x03\x00",
	} {
		encoded := fields.encode()
		if got, err := decodeExampleFields(encoded); string(encoded) != want || got != fields || err != nil {
			t.Errorf("%+v is encoded as %q and decoded as %+v, %v; want the encoding %q", fields, encoded, got, err, want)
		}
	}
}

func TestOptionalFieldsRefuseOtherEncodings(t *testing.T) {
	for name, encoded := range map[string]string{
		"no end":            "\x03",
		"an unknown tag":    "\x04\x00",
		"descending tags":   "\x03\x01\x01\x00",
		"a repeated tag":    "\x03\x03\x00",
		"the number 0":      "\x01\x00\x00",
		"a number too high": "\x01\xad\x02\x00",
		"an empty string":   "\x02\x00\x00",
		"a string too long": "\x02\x03abc\x00",
	} {
		if got, err := decodeExampleFields([]byte(encoded)); !errors.Is(err, errCorrupt) {
			t.Errorf("%s: got %+v, %v, want errCorrupt", name, got, err)
		}
	}
}

// unknownTag is a tag that no encoding uses, and unknownTagError is in the error of a reader that finds it.
const (
	unknownTag      = 200
	unknownTagError = "the optional field 200 is unknown"
)

// A replica halts at a command that ends in a field of a later release, instead of ignoring the field.
func TestUnknownFieldOfCommandHalts(t *testing.T) {
	m := populated(t)
	for _, entry := range transcriptEntries(t) {
		_, commands, _ := decodeEntry(entry) // Some entries are damaged on purpose, and yield no commands.
		for _, c := range commands {
			var b Batch
			encoded := Encode(c)
			b.AddEncoded(slices.Insert(encoded, len(encoded)-1, unknownTag))
			newer := b.Finish(m.now, 1)
			_, decodeErr := Decode(newer)
			_, applyErr := m.Apply(m.Index()+1, newer, false)
			if decodeErr == nil || !errors.Is(applyErr, ErrHalt) || !strings.Contains(applyErr.Error(), unknownTagError) {
				t.Fatalf("%T with an unknown field: Decode: %v, Apply: %v", c, decodeErr, applyErr)
			}
		}
	}
}

// Restore refuses a snapshot in which any one record ends in a field of a later release.
func TestUnknownFieldOfRecordIsRefused(t *testing.T) {
	snapshot := bytesOf(t, populated(t).Freeze())
	snapshot = snapshot[:len(snapshot)-sha256.Size]
	for r := (reader{buf: snapshot[len(snapshotMagic)+2:]}); r.buf[0] != recordEnd; {
		before := snapshot[:len(snapshot)-len(r.buf)]
		kind, body := r.u8(), r.bytes(maxRecord)
		newer := slices.Concat(before, appendFramedRecord(nil, kind, slices.Concat(body[:len(body)-1], []byte{unknownTag})), r.buf)
		sum := sha256.Sum256(newer)
		if _, err := Restore(bytes.NewReader(append(newer, sum[:]...))); err == nil || !strings.Contains(err.Error(), unknownTagError) {
			t.Errorf("a record of kind %d with an unknown field: %v", kind, err)
		}
	}
}

// The hash of a request ignores its nonce, but not an optional field that follows the nonce.
func TestHashOfRequestIgnoresOnlyNonce(t *testing.T) {
	hash := func(command string) fingerprint {
		r := reader{buf: []byte(command)}
		r.u8()
		r.perAttemptBytes(2)
		return (&wrappedView{constant: r.constantBytes([]byte(command))}).fingerprint(0)
	}
	for command, wantSame := range map[string]bool{"aXYd": true, "Xbcd": false, "abcX": false, "abcdX": false} {
		if same := hash(command) == hash("abcd"); same != wantSame {
			t.Errorf("%q and \"abcd\" have the same hash: %v, want %v", command, same, wantSame)
		}
	}
}
