//go:build kubelet && linux

package chart

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/docpage"
)

// TestKubelet follows docs/operators/kubernetes.md with a real kubelet. Each subtest begins and ends with
// a healthy cluster, so -run can select any of them. The nodes run the last commit, and the chart and the
// guide are those of the working tree.
func TestKubelet(t *testing.T) {
	if os.Getenv(insideVariable) == "" {
		runInLab(t)
		return
	}
	startKubernetes(t)
	r := newReader(t)
	defer describeFailure(t) // The API server stops with the context of the test, before any cleanup.
	r.install(t)
	ran := 0
	cases := []struct {
		name string
		run  func(*testing.T)
	}{
		{"commands", r.testCommands}, {"network", r.testNetworkPolicy}, {"policies", r.testRefusedPolicies}, {"upgrade", r.testUpgrade},
		{"cut-off", r.testCutOff}, {"no-quorum", r.testNoQuorum}, {"restart", r.testRestart}, {"certificates", r.testCertificates},
		{"scaling", r.testScaling}, {"volume", r.testLostVolume}, {"recovery", r.testRecovery}, {"restore", r.testRestore},
		{"sidecar", r.testSidecar},
	}
	for _, c := range cases {
		passed := t.Run(c.name, func(t *testing.T) {
			ran++
			c.run(t)
			r.awaitHealthy(t)
		})
		if !passed {
			return
		}
	}
	for _, b := range r.blocks {
		if ran == len(cases) && b.isForLab && !b.hasRun {
			t.Errorf("no test has run this block of the section %q:\n%s", b.section, b.text)
		}
	}
}

func describeFailure(t *testing.T) {
	if t.Failed() {
		out, _ := exec.Command("bash", "-c", `kubectl get pods,jobs,pvc --output wide; kubectl events | tail -n 25
			kubectl logs --selector app.kubernetes.io/name=tkcoord --prefix --all-containers --ignore-errors --tail 25
			kubectl events --namespace web; kubectl logs --namespace web --selector app=web --prefix --all-containers`).CombinedOutput()
		t.Logf("the state of the namespace:\n%s", out)
	}
}

// A block is a fenced block of the guide.
type block struct {
	section, text string
	// isForLab is true if the block's comment says that this test runs it.
	isForLab, hasRun bool
}

// A reader runs the blocks of the guide, in a directory that has the chart.
type reader struct {
	dir    string
	blocks []*block
}

var headingOrBlock = regexp.MustCompile("(?ms)^#+ ([^\n]*)$|^(<!--[^\n]*\n)?```\\w+\n(.*?)^```$")

func newReader(t *testing.T) *reader {
	r, section := &reader{dir: t.TempDir()}, ""
	must(t, os.CopyFS(filepath.Join(r.dir, "deploy/chart/tkcoord"), os.DirFS("tkcoord")))
	for _, m := range headingOrBlock.FindAllStringSubmatch(docpage.Read(t, "../../docs/operators/kubernetes.md"), -1) {
		if m[1] != "" {
			section = m[1]
			continue
		}
		r.blocks = append(r.blocks, &block{section: section, text: m[3], isForLab: strings.Contains(m[2], "step kubelet")})
	}
	return r
}

// text returns the block of a section that contains the given words. There must be exactly one.
func (r *reader) text(t *testing.T, section, words string) string {
	t.Helper()
	found := slices.DeleteFunc(slices.Clone(r.blocks), func(b *block) bool {
		return b.section != section || !strings.Contains(b.text, words)
	})
	if len(found) != 1 {
		t.Fatalf("the section %q has %d blocks with %q", section, len(found), words)
	}
	found[0].hasRun = true
	return found[0].text
}

// tryShell runs commands until one fails, and returns their output.
func (r *reader) tryShell(t *testing.T, commands string) (string, error) {
	cmd := exec.CommandContext(t.Context(), "timeout", "10m", "bash", "-euc", commands)
	cmd.Dir = r.dir
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func (r *reader) shell(t *testing.T, commands string) string {
	t.Helper()
	out, err := r.tryShell(t, commands)
	if err != nil {
		t.Fatalf("%s\nfailed with %v:\n%s", commands, err, out)
	}
	return out
}

// follow runs the block that text returns.
func (r *reader) follow(t *testing.T, section, words string) string {
	t.Helper()
	return r.shell(t, r.text(t, section, words))
}

func (r *reader) write(t *testing.T, name, text string) {
	t.Helper()
	must(t, os.WriteFile(filepath.Join(r.dir, name), []byte(text), 0o644))
}

// editValues replaces a text in values.yaml.
func (r *reader) editValues(t *testing.T, old, replacement string) {
	t.Helper()
	values := docpage.Read(t, filepath.Join(r.dir, "values.yaml"))
	wantText(t, values, old)
	r.write(t, "values.yaml", strings.Replace(values, old, replacement, 1))
}

func wantText(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Fatalf("%q is missing in:\n%s", part, text)
		}
	}
}

// get returns a field of a resource.
func get(t *testing.T, resource, path string) string {
	t.Helper()
	return run(t, "kubectl", "get", resource, "--output=jsonpath={"+path+"}")
}

const (
	helmUpgrade = "helm upgrade tkcoord deploy/chart/tkcoord --values values.yaml --wait"
	nodePods    = "--selector=app.kubernetes.io/component=node"
	// quota is a policy whose usage must survive all subtests. Nothing is refilled within a run.
	quota = "quota: {strategy: gcra, limit: 1000, period: 3000d}"
)

func (r *reader) install(t *testing.T) {
	r.follow(t, "Install", "tkcoord cert ca")
	r.follow(t, "Install", "kubectl create namespace")
	run(t, "kubectl", "label", "namespace", "tkcoord", "pod-security.kubernetes.io/enforce=restricted")
	apply(t, `{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: tkcoord-backups},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}`)
	// The lab has one small machine. No backup is scheduled during the test.
	r.write(t, "values.yaml", r.text(t, "Install", "bootstrap:")+"        "+quota+"\n"+
		r.text(t, "Backups", "backup:")+"  schedule: 0 0 29 2 *\n"+
		"affinity: {podAntiAffinity: {}}\nresources: {requests: {cpu: 200m, memory: 256Mi}}\n")
	r.editValues(t, "2027-01-15", time.Now().UTC().Add(time.Hour).Format(time.DateOnly))
	r.follow(t, "Install", "helm upgrade --install")
	r.follow(t, "Connect a client", "tkcoord cert client")
	run(t, "kubectl", "exec", "tkcoord-0", "--", "tkcoord", "check", "quota", "ann", "--cost=600")
}

// awaitHealthy waits until three pods are ready and the cluster is healthy, and checks that it has kept the usage.
func (r *reader) awaitHealthy(t *testing.T) {
	t.Helper()
	awaitReadyPods(t, "tkcoord-0", "tkcoord-1", "tkcoord-2")
	await(t, "the cluster is healthy", func() error { return try(t, "kubectl", "exec", "tkcoord-0", "--", "tkcoord", "status") })
	out := run(t, "kubectl", "exec", "tkcoord-0", "--", "tkcoord", "key", "get", "quota", "ann")
	if !regexp.MustCompile(`(?m)^remaining +400$`).MatchString(out) {
		t.Fatalf("the key has not kept its usage:\n%s", out)
	}
}

// awaitReadyPods waits until the service tkcoord leads to exactly these pods.
func awaitReadyPods(t *testing.T, want ...string) {
	t.Helper()
	await(t, fmt.Sprint("the ready pods are ", want), func() error {
		got := strings.Fields(run(t, "kubectl", "get", "endpointslices", "--selector=kubernetes.io/service-name=tkcoord",
			"--allow-missing-template-keys", `--output=go-template={{range .items}}{{range .endpoints}}`+
				`{{if .conditions.ready}}{{.targetRef.name}} {{end}}{{end}}{{end}}`))
		slices.Sort(got)
		if !slices.Equal(got, want) {
			return fmt.Errorf("they are %v", got)
		}
		return nil
	})
}

func (r *reader) testCommands(t *testing.T) {
	r.write(t, "limits.yaml", "version: 2\npolicies:\n  uploads: {limit: 5, period: 1m}\n")
	r.follow(t, "Backups", "kubectl create job")
	commands := r.text(t, "Run commands", "tkcoord doctor")
	wantText(t, commands, "tkcoord top\n")
	wantText(t, r.shell(t, strings.Replace(commands, "tkcoord top\n", "tkcoord top --once </dev/null\n", 1)), "uploads")
	startProcess(t, "kubectl", "port-forward", "service/tkcoord", "7705")
	await(t, "the port is forwarded", func() error { return try(t, "bash", "-c", ": </dev/tcp/127.0.0.1/7705") })
	wantText(t, r.follow(t, "Connect a client", "curl"), `"allowed":true`)
}

// Another pod reaches only the ports that the values open to it. The other subtests show that the
// policy lets the nodes and the jobs work.
func (r *reader) testNetworkPolicy(t *testing.T) {
	run(t, "kubectl", "create", "namespace", "shop")
	await(t, "the pod is created", func() error {
		return try(t, "kubectl", "run", "stranger", "--namespace=shop", "--image=sandbox:lab")
	})
	run(t, "kubectl", "wait", "--namespace=shop", "pod/stranger", "--for=condition=Ready", "--timeout=3m")
	ip := get(t, "pod/tkcoord-0", ".status.podIP")
	awaitOpenPorts := func(want string) {
		t.Helper()
		await(t, "the open ports are "+want, func() error {
			out := r.shell(t, "kubectl exec --namespace shop stranger -- /sandbox "+ip+":{7700..7705}")
			if got := strings.Join(strings.Fields(strings.ReplaceAll(out, ip+":", "")), " "); got != want {
				return errors.New("they are " + got)
			}
			return nil
		})
	}
	awaitOpenPorts("7700 7703 7704 7705")
	r.write(t, "network.yaml", r.text(t, "Network policy", "networkPolicy:"))
	run(t, "kubectl", "label", "namespace", "shop", "team=shop")
	r.shell(t, helmUpgrade+" --values network.yaml")
	awaitOpenPorts("7700 7705")
	r.shell(t, helmUpgrade)
}

// A refused file fails the upgrade at the first attempt, and Helm says why.
func (r *reader) testRefusedPolicies(t *testing.T) {
	for mistake, reason := range map[string]string{
		strings.Replace(quota, "limit", "limmit", 1):     "limmit",
		strings.Replace(quota, "gcra", "fixedWindow", 1): "--forget-usage quota",
	} {
		r.editValues(t, quota, mistake)
		begin := time.Now()
		out, err := r.tryShell(t, helmUpgrade+" >/dev/null")
		t.Logf("after %v, Helm's error output is:\n%s", time.Since(begin).Round(time.Second), out)
		if err == nil || !strings.Contains(out, reason) {
			t.Errorf("the upgrade to %s has ended with %v, want an error with %q", mistake, err, reason)
		}
		pods := run(t, "kubectl", "get", "pods", "--selector=job-name=tkcoord-policies", "--output=name")
		if len(strings.Fields(pods)) != 1 {
			t.Errorf("the job has made more than one attempt:\n%s", pods)
		}
		r.editValues(t, mistake, quota)
	}
	r.shell(t, helmUpgrade)
}

func (r *reader) testUpgrade(t *testing.T) {
	callers := append(r.connectedCallers(t, "tkcoord"), r.httpCaller(t, "tkcoord", false), r.httpCaller(t, "tkcoord", false))
	r.editValues(t, `tag: "0.1.0"`, `tag: "0.2.0"`)
	result := checkDuring(callers, func() { r.follow(t, "Upgrading", "helm upgrade") })
	t.Log(result)
	if result.failures > 0 {
		t.Error("the upgrade has lost requests")
	}
	if image := get(t, "pod/tkcoord-0", ".spec.containers[0].image"); image != nextImage {
		t.Errorf("the last pod runs %s", image)
	}
}

// cutOff drops all packets between the given pods and other pods. The kubelet and the callers still reach them.
func cutOff(t *testing.T, pods ...string) (heal func()) {
	for _, pod := range pods {
		ip := get(t, "pod/"+pod, ".status.podIP")
		for _, side := range []string{"--source", "--destination"} {
			run(t, "iptables", "--wait", "--table", "mangle", "--append", "FORWARD", side, ip, "--jump", "DROP")
		}
	}
	return func() { run(t, "iptables", "--wait", "--table", "mangle", "--flush", "FORWARD") }
}

// drain evicts one pod as a drain of its machine would.
func drain(t *testing.T, pod string, flags ...string) error {
	defer run(t, "kubectl", "uncordon", "lab")
	return try(t, "kubectl", append([]string{"drain", "lab", "--pod-selector=statefulset.kubernetes.io/pod-name=" + pod}, flags...)...)
}

// Callers leave a node that is cut off, whether or not they keep their connections. A drain can evict that
// node and no other.
func (r *reader) testCutOff(t *testing.T) {
	callers := append(r.connectedCallers(t, "tkcoord"), r.httpCaller(t, "tkcoord", false))
	ofAll := r.connectedCallers(t, "tkcoord-all")
	var heal func()
	var result *tally
	resultOfAll := checkDuring(ofAll, func() {
		result = checkDuring(callers, func() {
			heal = cutOff(t, "tkcoord-1")
			awaitReadyPods(t, "tkcoord-0", "tkcoord-2")
			awaitAllServed(t, callers)
		})
		awaitAllServed(t, ofAll)
	})
	defer heal()
	t.Logf("service tkcoord: %v; service tkcoord-all: %v", result, resultOfAll)
	if result.lastFailure > 40*time.Second { // It takes at most half of that on a busy machine.
		t.Error("the callers of the service tkcoord have kept using the node that is cut off")
	}
	out, err := r.tryShell(t, r.text(t, "Upgrading", "helm upgrade"))
	if err == nil || !strings.Contains(out, "tkcoord-1 does not answer") {
		t.Fatalf("the guide's upgrade has ended with %v, want a refusal:\n%s", err, out)
	}
	stopForRecovery := strings.Replace(r.text(t, recoverySection, "--dry-run"), "survivor=tkcoord-0", "survivor=tkcoord-1", 1)
	if out, err := r.tryShell(t, stopForRecovery); err == nil || strings.Contains(out, "deleted") {
		t.Fatalf("the guide's recovery has ended with %v, and must not stop a cluster that has a leader:\n%s", err, out)
	}
	result = checkDuring(callers, func() {
		if err := drain(t, "tkcoord-2", "--timeout=8s"); err == nil || !strings.Contains(err.Error(), "disruption budget") {
			t.Fatalf("the drain of a healthy pod has ended with %v, want a refusal", err)
		}
		must(t, drain(t, "tkcoord-1", "--timeout=3m"))
		awaitReadyPods(t, "tkcoord-0", "tkcoord-1", "tkcoord-2") // The new pod has another address.
	})
	if result.failures > 0 {
		t.Errorf("during the drains, %v", result)
	}
}

// While no node is ready, the service tkcoord-all leads to nodes that answer by their fail mode, and a
// drain is not blocked.
func (r *reader) testNoQuorum(t *testing.T) {
	r.shell(t, helmUpgrade+" --set settings.TKCOORD_FAIL=open")
	heal := cutOff(t, "tkcoord-0", "tkcoord-1")
	awaitReadyPods(t)
	ofReady := r.httpCaller(t, "tkcoord", false)
	await(t, "the service tkcoord refuses connections", func() error {
		if err := ofReady(); !errors.Is(err, syscall.ECONNREFUSED) {
			return fmt.Errorf("a check has ended with %w", err)
		}
		return nil
	})
	callers := append(r.connectedCallers(t, "tkcoord-all"), r.httpCaller(t, "tkcoord-all", false))
	if result := checkDuring(callers, func() { time.Sleep(8 * time.Second) }); result.failures > 0 {
		t.Errorf("through the service tkcoord-all, %v", result)
	}
	must(t, drain(t, "tkcoord-2", "--timeout=1m", "--dry-run=server"))
	// An upgrade that begins without a quorum continues when the quorum is back.
	r.shell(t, strings.TrimSuffix(helmUpgrade, "--wait")+"--no-hooks")
	heal()
	run(t, "kubectl", "rollout", "status", "statefulset/tkcoord", "--timeout=5m")
}

// All pods restart at once, with new addresses, and find each other although none is ready.
func (r *reader) testRestart(t *testing.T) {
	r.follow(t, "If the install fails", "kubectl delete pod")
}

func (r *reader) testCertificates(t *testing.T) {
	r.follow(t, "Rotating certificates", "tkcoord cert node")
	r.follow(t, "Rotating certificates", "kubectl replace")
	must(t, r.httpCaller(t, "tkcoord-all", false)())
}

func (r *reader) testScaling(t *testing.T) {
	r.shell(t, `for pod in tkcoord-3 tkcoord-4; do
			tkcoord cert node $pod --dir tls --cluster prod \
				--host $pod.tkcoord-nodes.tkcoord.svc,tkcoord.tkcoord.svc,tkcoord-all.tkcoord.svc
		done
		cp tls/node-*.pem nodes/
		kubectl create secret generic tkcoord-tls --from-file nodes --dry-run=client -o yaml | kubectl replace --filename -
		`+helmUpgrade+" --set replicas=5")
	r.follow(t, "Scaling", "member remove")
}

func (r *reader) testLostVolume(t *testing.T) {
	before := get(t, "pvc/data-tkcoord-1", ".spec.volumeName")
	r.follow(t, "Replacing a volume", "kubectl delete pvc")
	r.awaitHealthy(t)
	if get(t, "pvc/data-tkcoord-1", ".spec.volumeName") == before {
		t.Error("the pod has its old volume")
	}
}

// loseVolumes replaces the volumes of some pods by empty ones, and waits until no pod is ready.
func loseVolumes(t *testing.T, pods ...string) {
	for _, pod := range pods {
		run(t, "kubectl", "delete", "pvc", "data-"+pod, "--wait=false")
	}
	run(t, "kubectl", append([]string{"delete", "pod", "--grace-period=1"}, pods...)...)
	for _, pod := range pods {
		await(t, pod+" runs again", func() error { return try(t, "kubectl", "exec", pod, "--", "tkcoord", "version") })
	}
	awaitReadyPods(t)
}

const recoverySection = "A majority of the volumes is lost"

// maintain runs a block of the guide that uses its shell function maintain.
func (r *reader) maintain(t *testing.T, commands string) string {
	t.Helper()
	return r.shell(t, r.text(t, recoverySection, "maintain() {")+commands)
}

// After a recovery, a rollback stops no node and recovers nothing. Nor can the job be repeated.
func (r *reader) testRecovery(t *testing.T) {
	loseVolumes(t, "tkcoord-1", "tkcoord-2")
	awaitReadyPods(t)
	run(t, "kubectl", "wait", "statefulset/tkcoord", "--for=jsonpath={.status.availableReplicas}=0")
	preview := r.maintain(t, r.text(t, recoverySection, "--dry-run"))
	generation := regexp.MustCompile(`--replaces-generation \d+`)
	commands := "survivor=tkcoord-0\n" + generation.ReplaceAllString(r.text(t, recoverySection, "--choose"), generation.FindString(preview))
	wantText(t, r.maintain(t, commands), "recovered.")
	r.awaitHealthy(t)

	listPods := func() string {
		return run(t, "kubectl", "get", "pods", nodePods, "--output=jsonpath={.items[*].metadata.uid}")
	}
	before := listPods()
	result := checkDuring(r.connectedCallers(t, "tkcoord"), func() { run(t, "helm", "rollback", "tkcoord", "--wait") })
	if jobs := run(t, "kubectl", "get", "jobs"); result.failures > 0 || listPods() != before || strings.Contains(jobs, "maintenance") {
		t.Fatalf("the rollback has replaced pods or created a job, or requests were lost: %v\n%s", result, jobs)
	}

	recovery, _, _ := strings.Cut(commands, "&&")
	run(t, "kubectl", "delete", "statefulset", "tkcoord", "--cascade=foreground")
	wantText(t, r.maintain(t, recovery+"|| echo the job has failed\n"+helmUpgrade), "has already been replaced", "the job has failed")
}

func (r *reader) testRestore(t *testing.T) {
	r.follow(t, "Backups", "kubectl create job")
	loseVolumes(t, "tkcoord-0", "tkcoord-1", "tkcoord-2")
	await(t, "the status says that the cluster is gone", func() error { // The new pods may not be in DNS yet.
		if out, _ := r.tryShell(t, "kubectl exec tkcoord-0 -- tkcoord status"); !strings.Contains(out, "is in a cluster") {
			return errors.New(out)
		}
		return nil
	})
	r.maintain(t, r.text(t, "Restoring a backup", "snapshot inspect"))
	r.maintain(t, r.text(t, "Restoring a backup", "snapshot restore"))
}

// The application starts although its edge cannot reach the cluster, and is served from when the edge can until its own end. Only
// with the optional probe does a new pod wait for the cluster.
func (r *reader) testSidecar(t *testing.T) {
	const section, admitted = "An edge as a sidecar", `200 {"allowed":true`
	web := func(args ...string) string { return run(t, "kubectl", append([]string{"--namespace=web"}, args...)...) }
	r.write(t, "values.yaml", docpage.Read(t, filepath.Join(r.dir, "values.yaml"))+r.text(t, "Network policy", "networkPolicy:"))
	r.follow(t, section, "callersSecret")
	r.follow(t, section, "kubectl create namespace")
	r.awaitHealthy(t)
	run(t, "kubectl", "label", "namespace", "web", "pod-security.kubernetes.io/enforce=restricted")
	r.write(t, "web.yaml", strings.Replace(r.text(t, section, "kind: Deployment"), "registry.example.com/web:1.0", `sandbox:lab
          securityContext: {runAsNonRoot: true, runAsUser: 1000, allowPrivilegeEscalation: false,
            capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}`, 1))

	// The network policy does not admit the namespace yet.
	commands := r.text(t, section, "kubectl apply")
	out, err := r.tryShell(t, commands)
	if err == nil {
		t.Fatalf("the edge is ready without its cluster:\n%s", out)
	}
	wantText(t, out, "successfully rolled out", "the edge is not ready")
	pod := web("get", "pods", "--output=jsonpath={.items[0].metadata.name}")
	await(t, "the application has made its first check", func() error {
		_, err := r.tryShell(t, "kubectl logs --namespace web --container app "+pod+" | grep start:")
		return err
	})
	wantText(t, web("logs", "--container=app", pod), "start: 503 ")

	run(t, "kubectl", "label", "namespace", "web", "team=shop")
	await(t, "the edge is ready", func() error {
		_, err := r.tryShell(t, commands)
		return err
	})
	wantText(t, web("exec", "--container=app", pod, "--", "/sandbox", "check"), admitted)
	curl := "curl --silent --write-out ' code %{http_code}' " + web("get", "pod", pod, "--output=jsonpath={.status.podIP}")
	wantText(t, r.shell(t, curl+`:7603/metrics --oauth2-bearer "$(cat metrics.token)"`), "tkcoord_edge_ready", "code 200")
	wantText(t, r.shell(t, curl+":7603/metrics"), "code 401")
	wantText(t, r.shell(t, curl+":7605/v1/health || true"), "code 000")

	// The probe holds a rollout during an outage. The old pod is followed until the rollout has replaced it.
	run(t, "kubectl", "label", "namespace", "web", "team-")
	r.write(t, "probe.yaml", "spec: {template: {spec: {initContainers: [{name: edge, "+
		strings.TrimSpace(r.text(t, "Readiness of a pod with an edge", "readinessProbe"))+"}]}}}")
	web("patch", "deployment/web", "--patch-file", filepath.Join(r.dir, "probe.yaml"))
	await(t, "the new pod has failed its probe", func() error {
		_, err := r.tryShell(t, "kubectl events --namespace web | grep 'Readiness probe failed.*503'")
		return err
	})
	wantText(t, web("get", "deployment/web", "--output=jsonpath={.status.readyReplicas} of {.status.replicas}"), "1 of 2")
	wantText(t, r.shell(t, `kubectl logs --namespace web --container app --follow `+pod+` >app.log &
		until [ -s app.log ]; do sleep 0.1; done
		kubectl label namespace web team=shop
		kubectl rollout status --namespace web deployment/web
		wait $!; cat app.log`), "stop: "+admitted)
}
