package rpc

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/protoadapt"
)

// detailed returns a status with details, or without them if they cannot be
// encoded.
func detailed(code codes.Code, text string, details ...protoadapt.MessageV1) error {
	s := status.New(code, text)
	if with, err := s.WithDetails(details...); err == nil {
		s = with
	}
	return s.Err()
}
