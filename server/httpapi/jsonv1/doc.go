// Package jsonv1 has the JSON types that the HTTP API and the command line share, with their conversions
// from the protobuf messages. The struct tags other than json describe and validate the fields for the
// HTTP API's reference.
package jsonv1
