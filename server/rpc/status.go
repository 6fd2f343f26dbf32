package rpc

import (
	"google.golang.org/genproto/googleapis/rpc/errdetails"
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

// Reason returns the reason in an error of this package, such as
// ReasonNotLeader, and the address of the leader if the error has it. For other
// errors both are "".
func Reason(err error) (reason, leader string) {
	reason, meta := reasonOf(err)
	return reason, meta["leader"]
}

// reasonOf is Reason with all metadata.
func reasonOf(err error) (reason string, meta map[string]string) {
	s, ok := status.FromError(err)
	if !ok {
		return "", nil
	}
	for _, d := range s.Details() {
		if info, ok := d.(*errdetails.ErrorInfo); ok && info.Domain == Domain {
			return info.Reason, info.Metadata
		}
	}
	return "", nil
}
