package cli

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/internal/spelling"
)

// kubernetesEnvPattern matches the variables that Kubernetes sets in a pod for a service named
// tkcoord.
var kubernetesEnvPattern = regexp.MustCompile(`_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT|PORT_\d+_(TCP|UDP|SCTP)(_\w+)?)$`)

// unknownEnvVars looks for environment variables that begin with TKCOORD_ and are not settings. A
// variable that looks like a misspelled setting, such as TKCOORD_NOD_ID, is an error, because the
// node would run without that setting. The other variables may have another purpose, so their names
// are only returned.
func unknownEnvVars(flags *pflag.FlagSet, environ []string) (others []string, err error) {
	known := []string{tokenVariable, lockTokenVariable, "TKCOORD_URLS"} // A standalone node tells its user to set the last one.
	for _, name := range slices.Concat(globalFlags, devOnlySettings) {
		known = append(known, envName(name))
	}
	flags.VisitAll(func(f *pflag.Flag) {
		if isSetting(f.Name) || f.Name == "config" {
			known = append(known, envName(f.Name))
		}
	})
	var errs []error
	for _, v := range environ {
		name, _, _ := strings.Cut(v, "=")
		if !strings.HasPrefix(name, envName("")) || slices.Contains(known, name) || kubernetesEnvPattern.MatchString(name) {
			continue
		}
		near := slices.MinFunc(known, func(a, b string) int { return spelling.Distance(name, a) - spelling.Distance(name, b) })
		if d := spelling.Distance(name, near); d == 1 || d == 2 && len(near) > len("TKCOORD_GOSSIP") {
			errs = append(errs, fmt.Errorf("%s is not a setting: did you mean %s?", name, near))
			continue
		}
		others = append(others, name)
	}
	return others, errors.Join(errs...)
}
