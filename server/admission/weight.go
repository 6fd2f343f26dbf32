package admission

import "google.golang.org/protobuf/encoding/protowire"

// Weights measure work in keys: checking one more key in a batch has the weight 1.
const (
	// CallWeight is the weight of a call apart from its keys.
	CallWeight = 16
	// ItemWeight is the weight of one call in a batch, such as an item of Edge.Decide. It is a command of its own, so it
	// costs more than a key of CheckMany, and less than a unary call.
	ItemWeight = CallWeight / 2
	// BytesPerWeight is the number of bytes that take as long to copy, hash and replicate as one key
	// takes to check.
	BytesPerWeight = 128
)

// Weigh returns the weight of a call from its encoded request, without decoding it. Each string or
// message at the top level of the request counts as one key, which covers the keys of CheckMany, the
// parts of a stack, the lease requests of an exchange, the slots of a heartbeat and the descriptors
// of Envoy. Weigh stops counting at a malformed field, because decoding will reject the request.
func Weigh(request []byte) int {
	weight := CallWeight + len(request)/BytesPerWeight
	for len(request) > 0 {
		_, kind, n := protowire.ConsumeField(request)
		if n < 0 {
			break
		}
		if kind == protowire.BytesType {
			weight++
		}
		request = request[n:]
	}
	return weight
}
