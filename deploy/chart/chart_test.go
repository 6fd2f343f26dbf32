// Package chart tests the Helm chart with Helm and a real API server of Kubernetes. TestChart in
// the package of the CLI runs the commands of testdata/rendered.yaml.
package chart

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

var (
	long   = flag.Bool("long", false, "install Helm and Kubernetes, and check the chart with them")
	update = flag.Bool("update", false, "rewrite testdata/rendered.yaml")
)

const kubernetesVersion = "1.34.3"

// packages are the versions of the programs that the tests install from conda-forge.
var packages = []string{
	"kubernetes-helm=4.2.0", "kubernetes-server=" + kubernetesVersion, "kubernetes-client=" + kubernetesVersion, "etcd=3.4.16",
}

const typical, everything = "--values=testdata/typical.yaml", "--values=testdata/everything.yaml"

func run(t *testing.T, name string, args ...string) string {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), name, args...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s %s: %v\n%s", name, strings.Join(args, " "), err, out)
	}
	return string(out)
}

func render(t *testing.T, args ...string) string {
	t.Helper()
	return run(t, "helm", append([]string{"template", "tkcoord", "tkcoord"}, args...)...)
}

// installPrograms puts the programs of packages, and of further packages, on the PATH.
func installPrograms(t *testing.T, further ...string) {
	t.Helper()
	if _, err := exec.LookPath("micromamba"); err != nil {
		testenv.SkipMissing(t, "kubernetes", err)
	}
	env := filepath.Join(t.TempDir(), "env")
	create := []string{"create", "--yes", "--quiet", "--prefix", env, "--channel", "conda-forge"}
	run(t, "micromamba", slices.Concat(create, packages, further)...)
	t.Setenv("PATH", filepath.Join(env, "bin")+string(os.PathListSeparator)+os.Getenv("PATH"))
}

func TestChart(t *testing.T) {
	if !*long {
		t.Skip("only with -long: it installs Helm and Kubernetes")
	}
	installPrograms(t)
	run(t, "helm", "lint", "--strict", "tkcoord", everything)
	t.Run("rendered", testRendered)
	t.Run("options", testOptions)
	t.Run("mistakes", testMistakes)
	t.Run("monitoring", testMonitoring)
	t.Run("cluster", testCluster)
}

func testRendered(t *testing.T) {
	const path = "testdata/rendered.yaml"
	installed := render(t, typical)
	if render(t, typical, "--is-upgrade") != installed {
		t.Error("an upgrade differs from an install, so GitOps tools would get other resources than Helm")
	}
	if *update {
		if err := os.WriteFile(path, []byte(installed), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if want, err := os.ReadFile(path); err != nil || installed != string(want) {
		t.Errorf("%s is out of date (%v): run this test with -update and review the difference", path, err)
	}
}

// Each option has its effect, and the dangerous ones have none by default.
func testOptions(t *testing.T) {
	all := render(t, everything)
	plain := render(t, "--set=api=false,envoy=false,tls.operatorInNodes=false,networkPolicy.enabled=false")
	plain = regexp.MustCompile(`(?s)# Source: tkcoord/templates/maintenance.yaml.*?\n---`).ReplaceAllString(plain, "")
	const pods = 6 // the nodes, the jobs for the bootstrap, the policies and the backups, and two templates for maintenance
	for text, want := range map[string]int{
		"- name: registry\n": pods, "priorityClassName: important": pods, "serviceAccountName: limits": pods,
		"kubernetes.io/os: linux": pods, "key: example.com/dedicated": pods, "key: example.com/disk": pods,
		`image: "registry.example.com/tkcoord:1.0"`: pods + 1, "example.com/pod: job": pods - 1, "example.com/note: job": pods - 1,
		"example.com/pod: node": 1, "example.com/note: node": 1, "example.com/rack": 1, "podAntiAffinity": 1, "GOMEMLIMIT": 1,
		"--log-format=json": 1, "TKCOORD_FAIL": 1, "mountPath: /extra": 1, "secretName: extra": 1, "--max-lease-ttl=2m": 1,
		"root.example.com:7700": 1, "/tls/parent-ca.pem": 1, "- eu.example.com": 5, "loadBalancerSourceRanges": 1,
		`"--forget-usage=api"`: 1, `"--forget-usage=\"a,b\""`: 1, `"--prune"`: 1, `"--local"`: 1, "--file=": 2,
		"port: 7704": 5, "port: 7705": 5, "team: shop": 1, "cidr: 198.51.100.0/24": 1, "team: monitoring": 1, "namespaceSelector: {}": 0,
		`TKCOORD_SHUTDOWN_DELAY, value: "20s"`: 1, "terminationGracePeriodSeconds: 50": 1,
		"example.com/owner: platform": strings.Count(all, "\nkind: ") + strings.Count(all, "\n    kind: Job"),
	} {
		if got := strings.Count(all, text); got != want {
			t.Errorf("with all options, the resources contain %q %d times, want %d", text, got, want)
		}
	}
	if found := regexp.MustCompile(`kind: Job|NetworkPolicy|7704|7705|/operator|callers`).FindString(plain); found != "" {
		t.Errorf("without options, the resources contain %q", found)
	}
	if !strings.Contains(plain, `{name: TKCOORD_API, value: ""}`) {
		t.Error("without the API, the nodes would still get the image's TKCOORD_API")
	}
	if found := regexp.MustCompile(`--forget-usage|--prune`).FindString(render(t, typical)); found != "" {
		t.Errorf("policies are applied with %s by default", found)
	}
}

func testMistakes(t *testing.T) {
	for values, want := range map[string]string{
		"replicas=2":                    "replicas",
		"nodeSelecter.a=b":              "nodeSelecter",
		"bootstrap.until=today":         "until",
		"policies.files.limits=text":    "limits", // tkcoord would ignore a file with this name
		"policies.forgetUsage=true":     "forgetUsage",
		"networkPolicy.from.raft={}":    "raft",
		"backup.enabled=true":           "backup.volume must name a volume",
		"tls.certManager.enabled=true":  "issuerRef.name must name an issuer",
		"fullnameOverride=rate.limiter": "must be a DNS label",
		"api=false,externalService.enabled=true,externalService.ports={api}": "set api to true",
	} {
		out, err := exec.CommandContext(t.Context(), "helm", "template", "tkcoord", "tkcoord", "--set", values).CombinedOutput()
		if err == nil || !strings.Contains(string(out), want) {
			t.Errorf("%s: got %v, want an error with %q:\n%.500s", values, err, want, out)
		}
	}
}

func testMonitoring(t *testing.T) {
	type object struct {
		Kind     string
		Metadata struct{ Labels map[string]string }
		Spec     map[string]any
		Data     map[string]string
	}
	found := make(map[string]object)
	for part := range strings.SplitSeq(render(t, everything, "--show-only=templates/monitoring.yaml"), "---\n") {
		var o object
		if err := yaml.Unmarshal([]byte(part), &o); err != nil {
			t.Fatalf("%v: %s", err, part)
		}
		found[o.Kind] = o
	}
	alerts, err := os.ReadFile("tkcoord/watch/alerts.yaml")
	if err != nil {
		t.Fatal(err)
	}
	var rules map[string]any
	if err := yaml.Unmarshal(alerts, &rules); err != nil {
		t.Fatal(err)
	}
	if got := found["PrometheusRule"]; !reflect.DeepEqual(got.Spec, rules) || got.Metadata.Labels["release"] != "prometheus" {
		t.Errorf("the rules are not those of the file: %v", got)
	}
	dashboard, err := os.ReadFile("tkcoord/watch/dashboard.json")
	if err != nil || found["ConfigMap"].Data["tkcoord.json"] != string(dashboard) {
		t.Errorf("the dashboard is not that of the file, %v", err)
	}
	if found["PodMonitor"].Metadata.Labels["release"] != "prometheus" {
		t.Errorf("nobody scrapes the nodes: %v", found["PodMonitor"])
	}
}
