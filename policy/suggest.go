package policy

import (
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/internal/spelling"
)

// A suggestion names the allowed word that was probably meant. If there is
// none, it lists all allowed words. It is computed only when its problem is
// printed.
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
