package policy

import (
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/internal/spelling"
)

// A suggestion formats as the allowed word that the user probably meant, or as the list of all
// allowed words if none is close. The search runs only when the message is formatted.
type suggestion struct {
	got     string
	allowed []string
}

func (s suggestion) String() string {
	if best := spelling.Nearest(s.got, s.allowed); best != "" {
		return fmt.Sprintf("did you mean %s?", best)
	}
	return "must be one of " + strings.Join(s.allowed, ", ")
}
