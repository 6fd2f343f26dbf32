package cli

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"
)

func TestServeHelpGroupsItsFlags(t *testing.T) {
	help := tkcoord(t, "serve", "--help").stdout
	_, groups, _ := strings.Cut(help, "\nFlags for one node:\n")
	var shown []string
	for _, match := range regexp.MustCompile(`(?m)^  (?:-., |    )--([a-z-]+)`).FindAllStringSubmatch(groups, -1) {
		shown = append(shown, match[1])
	}
	if want := []string{"standalone", "policies", "data"}; len(shown) < len(want) || !slices.Equal(shown[:len(want)], want) {
		t.Errorf("the help lists the flags %q, want %q first", shown, want)
	}

	visible := []string{"help"}
	newServeCommand(&cli{}).Flags().VisitAll(func(f *pflag.Flag) {
		if !f.Hidden {
			visible = append(visible, f.Name)
		}
	})
	slices.Sort(visible)
	if !slices.Equal(slices.Sorted(slices.Values(shown)), visible) {
		t.Errorf("the help lists the flags %q, want each of %q once", shown, visible)
	}
	for _, group := range serveFlagGroups {
		for _, name := range group.flags {
			if !slices.Contains(visible, name) {
				t.Errorf("the group %q names --%s, which does not exist", group.title, name)
			}
		}
	}
}
