package wire

import (
	"errors"
	"strings"

	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
)

// An AdviceError adds to an error what an operator can do about it. The advice ends the error's
// message, for callers that only show the message. A status also has it under [reason.AdviceKey], so
// that a client which has asked several nodes can show each piece of advice once; see [SplitAdvice].
type AdviceError struct {
	Err error
	// Advice has one line of text for each piece of advice. It may be empty.
	Advice []string
}

func (e *AdviceError) Error() string { return e.Err.Error() + adviceSuffix(e.Advice) }
func (e *AdviceError) Unwrap() error { return e.Err }

// adviceSuffix returns the text that advice adds to the end of a message.
func adviceSuffix(advice []string) string {
	if len(advice) == 0 {
		return ""
	}
	return "; " + strings.Join(advice, "; ")
}

// MetadataOf returns the metadata for the ErrorInfo detail of err, which has the advice of an
// [AdviceError]. The caller may add further keys.
func MetadataOf(err error) map[string]string {
	metadata := make(map[string]string)
	if advised, ok := errors.AsType[*AdviceError](err); ok && len(advised.Advice) > 0 {
		metadata[reason.AdviceKey] = ValidUTF8(strings.Join(advised.Advice, "\n"))
	}
	return metadata
}

// SplitAdvice returns the message of a status error without the advice of an [AdviceError], and that
// advice. If the status has no advice, SplitAdvice returns the whole message and nil.
func SplitAdvice(err error) (problem string, advice []string) {
	message := status.Convert(err).Message()
	lines := reason.Info(err).GetMetadata()[reason.AdviceKey]
	if lines == "" {
		return message, nil
	}
	advice = strings.Split(lines, "\n")
	return strings.Replace(message, adviceSuffix(advice), "", 1), advice
}
