package cli

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// prometheusConfig returns the configuration of Prometheus in the production tutorial, with the
// addresses in nodes as its targets, and with further jobs for the edges and for a region.
func prometheusConfig(t testing.TB, nodes []string, edges string) string {
	t.Helper()
	const source = "docs/operators/production-cluster.md"
	page, err := os.ReadFile("../../../../" + source)
	if err != nil {
		t.Fatal(err)
	}
	block := regexp.MustCompile("(?s)```yaml\n(rule_files: .*?)```").FindSubmatch(page)
	if block == nil {
		t.Fatalf("%s has no configuration of Prometheus", source)
	}
	config := "global: {scrape_interval: 1s, scrape_timeout: 1s, evaluation_interval: 1s}\n" + string(block[1]) +
		fmt.Sprintf("  - job_name: edges\n    static_configs: [{targets: [%q]}]\n", edges) +
		"  - job_name: region\n    file_sd_configs: [{files: [region.json], refresh_interval: 1s}]\n"
	for i, node := range nodes {
		config = strings.ReplaceAll(config, fmt.Sprintf("192.0.2.%d:7703", i+1), node)
	}
	testenv.RequireLocal(t, "the configuration of Prometheus in "+source, config)
	return config
}

// The test that runs Prometheus needs -long. This test notices without Prometheus that the targets in
// the guide have changed.
func TestPrometheusConfig(t *testing.T) {
	nodes := []string{"127.0.0.1:1001", "127.0.0.1:1002", "127.0.0.1:1003"}
	config := prometheusConfig(t, nodes, "127.0.0.1:1004")
	for _, node := range nodes {
		if !strings.Contains(config, node) {
			t.Errorf("%s is not a target in\n%s", node, config)
		}
	}
}
