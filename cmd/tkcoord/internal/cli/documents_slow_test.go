//go:build slow

package cli

import (
	"runtime"
	"strings"
	"testing"
)

// Every command in README.md and docs/ does what its page says. TestCodeBlocks checks the blocks
// that are not run.
func TestDocuments(t *testing.T) {
	t.Parallel()
	if runtime.GOOS != "linux" {
		t.Skip("the machines of the pages are addresses of 127.0.0.0/8, which only Linux has")
	}
	for _, page := range pages(t) {
		if page == growingPage || page == sitesPage { // TestGrowing and TestThreeSites follow these.
			continue
		}
		t.Run(strings.TrimPrefix(page, "docs/"), func(t *testing.T) {
			t.Parallel()
			blocks := withCluster(t, blocksOf(t, page))
			requireLocalBlocks(t, blocks)
			follow(t, chooseTab(blocks, "curl"))
		})
	}
}
