package repotest

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// Readers pass the plan free for their free customers, and a plan that the policy does not declare is an error.
func TestTutorialsDeclareFreePlan(t *testing.T) {
	pages, err := filepath.Glob(filepath.Join(repositoryRoot, "docs", "*", "*.md"))
	if err != nil || len(pages) == 0 {
		t.Fatalf("found %d pages (%v)", len(pages), err)
	}
	for _, page := range pages {
		content, err := os.ReadFile(page)
		if err != nil {
			t.Fatal(err)
		}
		text := string(content)
		withPlans, withFreePlan := strings.Count(text, "    plans:"), strings.Count(text, "free: {}")
		if strings.Contains(text, "free plan") && withFreePlan < withPlans {
			t.Errorf("%s speaks of a free plan, but only %d of its %d policies with plans declare it", page, withFreePlan, withPlans)
		}
	}
}
