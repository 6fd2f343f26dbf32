package rpclimit

import (
	"fmt"
	"reflect"
	"sync"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// A TooLargeError reports a message that would take more memory than its limit when decoded.
type TooLargeError struct {
	Field string // the top-level field at which the limit was exceeded; "" for an unknown field
	Limit int    // in bytes
}

func (e *TooLargeError) Error() string {
	text := fmt.Sprintf("the request is too large: decoding it would take more than %d KiB of memory", e.Limit>>10)
	if e.Field == "" {
		return text
	}
	return e.Field + ": " + text
}

// Unmarshal decodes data into m, unless the decoded message would take more than about limit bytes
// of memory. In that case it returns a *TooLargeError and has allocated nothing for the message.
// Other errors are those of proto.Unmarshal. m must be a generated message. Safe for concurrent use.
func Unmarshal(data []byte, m proto.Message, limit int) error {
	// Most requests are so short that they fit whatever they contain, and are not scanned.
	if l := layoutOf(m); len(data) > limit/l.maxExpansion {
		budget := limit
		if f := l.charge(data, &budget, 0); budget < 0 {
			return &TooLargeError{Field: f.name, Limit: limit}
		}
	}
	return proto.Unmarshal(data, m)
}

// Approximate sizes in bytes of what Go allocates for a decoded field.
const (
	scalarSize   = 8   // a number or a pointer
	sliceSize    = 24  // the header of a string or a byte slice
	mapEntrySize = 64  // a key, a value and their share of the table's free slots
	mapSize      = 272 // the smallest table, in addition to its entries
)

// maxDepth bounds the nesting of messages. None of the project's messages is recursive.
const maxDepth = 32

// A layout holds the memory cost of each field of one message type. It is immutable once built.
type layout struct {
	fields map[protowire.Number]field
	// maxExpansion is the most memory that one encoded byte can take. It is set in root layouts only.
	maxExpansion int
}

type field struct {
	name    string
	size    int     // the size of each occurrence, without its content
	message *layout // nil unless the field is a message or a map of messages
	isMap   bool
	packed  bool // the field is a list of numbers, which may be encoded in one byte each
}

var layouts sync.Map // reflect.Type to *layout

func layoutOf(m proto.Message) *layout {
	if l, ok := layouts.Load(reflect.TypeOf(m)); ok {
		return l.(*layout)
	}
	all := make(map[protoreflect.FullName]*layout)
	root := buildLayout(m.ProtoReflect().New(), all)
	root.maxExpansion = scalarSize
	for _, l := range all {
		for _, f := range l.fields {
			size := f.size
			if f.isMap {
				size += mapSize
			}
			root.maxExpansion = max(root.maxExpansion, size/2+1) // an occurrence takes at least two bytes
		}
	}
	layouts.Store(reflect.TypeOf(m), root)
	return root
}

// buildLayout returns the layout of m's type. It adds that layout and all nested ones to all.
func buildLayout(m protoreflect.Message, all map[protoreflect.FullName]*layout) *layout {
	if l := all[m.Descriptor().FullName()]; l != nil {
		return l
	}
	l := &layout{fields: make(map[protowire.Number]field)}
	all[m.Descriptor().FullName()] = l
	messageField := func(m protoreflect.Message) field {
		return field{size: scalarSize + int(reflect.TypeOf(m.Interface()).Elem().Size()), message: buildLayout(m, all)}
	}
	for fields, i := m.Descriptor().Fields(), 0; i < fields.Len(); i++ {
		var f field
		switch d := fields.Get(i); {
		case d.IsMap():
			f = field{size: mapEntrySize, isMap: true}
			if d.MapValue().Message() != nil {
				value := messageField(m.NewField(d).Map().NewValue().Message())
				f.size += value.size // an entry without a value gets an empty message
				f.message = &layout{fields: map[protowire.Number]field{d.MapValue().Number(): {message: value.message}}}
			}
		case d.Message() != nil && d.IsList():
			f = messageField(m.NewField(d).List().NewElement().Message())
		case d.Message() != nil:
			f = messageField(m.NewField(d).Message())
		case d.IsList() && (d.Kind() == protoreflect.StringKind || d.Kind() == protoreflect.BytesKind):
			f = field{size: sliceSize}
		case d.IsList():
			f = field{size: scalarSize, packed: true}
		}
		f.name = string(fields.Get(i).Name())
		l.fields[fields.Get(i).Number()] = f
	}
	return l
}

// charge subtracts the decoded size of data from budget. It stops as soon as the budget is negative,
// and then returns the field that it was scanning. It also stops at malformed input, which
// proto.Unmarshal rejects at the same position.
func (l *layout) charge(data []byte, budget *int, depth int) field {
	if depth > maxDepth {
		*budget = -1
		return field{}
	}
	var lastMap protowire.Number
	for len(data) > 0 {
		number, wireType, tagLen := protowire.ConsumeTag(data)
		if tagLen < 0 {
			break
		}
		valueLen := protowire.ConsumeFieldValue(number, wireType, data[tagLen:])
		if valueLen < 0 {
			break
		}
		f := l.fields[number]
		*budget -= f.size
		if f.isMap && number != lastMap {
			lastMap = number
			*budget -= mapSize
		}
		switch {
		case wireType == protowire.BytesType && f.message != nil:
			content, _ := protowire.ConsumeBytes(data[tagLen:])
			f.message.charge(content, budget, depth+1)
		case wireType == protowire.BytesType && f.packed:
			*budget -= (valueLen - 1) * f.size
		case f.size == 0:
			*budget -= tagLen + valueLen // the content of a string, or an unknown field, which is kept
		default:
			*budget -= valueLen - 1
		}
		if *budget < 0 {
			return f
		}
		data = data[tagLen+valueLen:]
	}
	return field{}
}
