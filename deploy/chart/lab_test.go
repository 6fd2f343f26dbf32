//go:build kubelet && linux

package chart

import (
	"archive/tar"
	"bytes"
	"crypto/sha256"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/debs"
	"github.com/tkcoord/tkcoord/internal/testing/docpage"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// This file builds the lab: a Kubernetes cluster of one machine, in namespaces of its own. Its programs are
// the real ones. Local volumes stand in for a provisioner, and enforceNetworkPolicies for a network plugin's firewall.

var releaseDir = flag.String("release", "", "absolute `directory` with the output of deploy/release; by default, the last commit is built")

// insideVariable is set in the environment of the test process that runs in the lab.
const insideVariable = "TKTEST_INSIDE_LAB"

// labFiles has the files of testdata/lab and the images, as the processes in the lab see it.
const labFiles = "/var/lib/lab"

// The guide's images, for the install and for the upgrade. Both are names of the release's image.
const firstImage, nextImage = "registry.example.com/tkcoord:0.1.0", "registry.example.com/tkcoord:0.2.0"

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// await repeats attempt until it succeeds. The timeout only ends a test that would hang.
func await(t *testing.T, what string, attempt func() error) {
	t.Helper()
	for deadline := time.Now().Add(4 * time.Minute); ; time.Sleep(500 * time.Millisecond) {
		err := attempt()
		if err == nil {
			return
		}
		if time.Now().After(deadline) || t.Failed() {
			t.Fatalf("waited in vain until %s: %v", what, err)
		}
	}
}

// try runs a program, and returns its output in the error if it fails.
func try(t *testing.T, name string, args ...string) error {
	if out, err := exec.CommandContext(t.Context(), name, args...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s %s: %w: %s", name, strings.Join(args, " "), err, out)
	}
	return nil
}

// runInLab installs the programs, builds the images, and runs this test binary again inside the lab.
func runInLab(t *testing.T) {
	if os.Getuid() != 0 {
		t.Fatal("the lab needs root")
	}
	if _, err := os.Stat("/sys/fs/cgroup/memory"); err != nil {
		testenv.SkipMissing(t, "cgroup-v1", err)
	}
	installPrograms(t, "kubernetes-node="+kubernetesVersion, "coredns=1.8.4")
	debian, err := debs.Get(t.Context(), "containerd", "runc", "containernetworking-plugins", "iptables",
		"libip4tc2", "libip6tc2", "libxtables12", "libnetfilter-conntrack3", "libnfnetlink0", "libseccomp2")
	must(t, err)
	libraries, err := debs.Libraries(debian)
	must(t, err)
	files, bin := t.TempDir(), t.TempDir()
	must(t, os.CopyFS(files, os.DirFS("testdata/lab")))
	buildSandboxImage(t, files)
	unpackRelease(t, files, bin)
	for _, name := range []string{"iptables", "iptables-save", "iptables-restore"} {
		must(t, os.Symlink(filepath.Join(debian, "usr/sbin/xtables-legacy-multi"), filepath.Join(bin, name)))
	}
	must(t, os.Symlink(filepath.Join(debian, "usr/lib/cni"), filepath.Join(files, "cni-plugins")))

	before := readKernelSettings(t)
	cmd := exec.CommandContext(t.Context(), "bash", "testdata/lab/enter.sh", t.TempDir(), os.Args[0], "-test.v",
		"-test.run="+flag.Lookup("test.run").Value.String(), "-test.skip="+flag.Lookup("test.skip").Value.String(), "-test.timeout=40m")
	cmd.Env = append(os.Environ(), insideVariable+"="+files, "LD_LIBRARY_PATH="+libraries, "XTABLES_LIBDIR="+libraries+"/xtables",
		"PATH="+strings.Join([]string{bin, debian + "/usr/bin", debian + "/usr/sbin", os.Getenv("PATH")}, ":"))
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
	if err := cmd.Run(); err != nil {
		t.Errorf("the test in the lab has failed: %v", err)
	}
	if after := readKernelSettings(t); after != before {
		t.Errorf("the lab has changed the machine's kernel settings from\n%sto\n%s", before, after)
	}
}

// kernelSettings are the settings of the whole machine that a kubelet tries to change.
var kernelSettings = []string{
	"kernel/panic", "kernel/panic_on_oops", "kernel/keys/root_maxkeys", "kernel/keys/root_maxbytes",
	"vm/overcommit_memory", "vm/panic_on_oom",
}

func readKernelSettings(t *testing.T) (all string) {
	for _, name := range kernelSettings {
		all += name + " = " + docpage.Read(t, "/proc/sys/"+name)
	}
	return all
}

// unpackRelease puts the release's image into the directory files, and its program into bin.
func unpackRelease(t *testing.T, files, bin string) {
	dist := *releaseDir
	if dist == "" {
		clone := t.TempDir()
		dist = filepath.Join(clone, "dist")
		run(t, "git", "clone", "--quiet", "../..", clone)
		run(t, "go", "run", "-C", clone, "./deploy/release", "-clients=false", "-platforms=linux/"+runtime.GOARCH)
	}
	find := func(pattern string) string {
		paths, err := filepath.Glob(filepath.Join(dist, pattern))
		if err != nil || len(paths) != 1 {
			t.Fatalf("%s has the files %v for %s: %v", dist, paths, pattern, err)
		}
		return paths[0]
	}
	must(t, os.Symlink(find("tkcoord-*.image.tar"), filepath.Join(files, "tkcoord.tar")))
	run(t, "tar", "--extract", "--file", find("tkcoord-*-linux-"+runtime.GOARCH+".tar.gz"), "--directory", bin, "--strip-components=1")
}

// buildSandboxImage writes the image that containerd starts first in each pod, in the format of docker save.
func buildSandboxImage(t *testing.T, dir string) {
	archive := func(files map[string]string) string {
		var b bytes.Buffer
		w := tar.NewWriter(&b)
		for name, text := range files {
			must(t, w.WriteHeader(&tar.Header{Name: name, Mode: 0o755, Size: int64(len(text))}))
			_, err := w.Write([]byte(text))
			must(t, err)
		}
		must(t, w.Close())
		return b.String()
	}
	program := filepath.Join(t.TempDir(), "sandbox")
	run(t, "env", "CGO_ENABLED=0", "go", "build", "-trimpath", "-o", program, "testdata/lab/sandbox/main.go")
	layer := archive(map[string]string{"sandbox": docpage.Read(t, program)})
	image := archive(map[string]string{
		"layer.tar":     layer,
		"manifest.json": `[{"Config": "config.json", "RepoTags": ["sandbox:lab"], "Layers": ["layer.tar"]}]`,
		"config.json": fmt.Sprintf(`{"os": "linux", "architecture": %q, "config": {"Entrypoint": ["/sandbox"]},
			"rootfs": {"type": "layers", "diff_ids": ["sha256:%x"]}}`, runtime.GOARCH, sha256.Sum256([]byte(layer))),
	})
	must(t, os.WriteFile(filepath.Join(dir, "sandbox.tar"), []byte(image), 0o644))
}

// startKubernetes starts all parts of Kubernetes inside the lab, and returns when pods can run.
func startKubernetes(t *testing.T) {
	for _, name := range kernelSettings {
		if syscall.Access("/proc/sys/"+name, 2) == nil { // 2 asks for write access.
			t.Fatalf("a kubelet could change %s for the whole machine", name)
		}
	}
	must(t, os.Symlink(os.Getenv(insideVariable), labFiles))
	must(t, os.Symlink(labFiles+"/cni-plugins", "/var/lib/cni-plugins"))
	startProcess(t, "containerd", "--config", labFiles+"/containerd.toml")
	startAPIServer(t)
	config := "--kubeconfig=" + os.Getenv("KUBECONFIG")
	startProcess(t, "kube-controller-manager", config, "--leader-elect=false", "--secure-port=0", "--node-monitor-grace-period=5m",
		"--flex-volume-plugin-dir=/var/lib/volume-plugins")
	startProcess(t, "kube-scheduler", config, "--leader-elect=false", "--secure-port=0")
	importImages(t)
	startProcess(t, "kubelet", config, "--config="+labFiles+"/kubelet.yaml", "--node-ip=192.0.2.1")
	// The zeros leave the kernel's settings as they are.
	startProcess(t, "kube-proxy", config, "--oom-score-adj=0", "--conntrack-max-per-core=0",
		"--conntrack-tcp-timeout-established=0", "--conntrack-tcp-timeout-close-wait=0")
	startProcess(t, "coredns", "-conf", labFiles+"/Corefile")
	createVolumes(t)
	enforceNetworkPolicies(t)
	await(t, "the machine is ready", func() error { return try(t, "kubectl", "wait", "--for=condition=Ready", "node/lab") })
}

func importImages(t *testing.T) {
	await(t, "containerd runs", func() error { return try(t, "ctr", "version") })
	images := func(args ...string) string {
		return run(t, "ctr", append([]string{"--namespace=k8s.io", "images"}, args...)...)
	}
	images("import", labFiles+"/sandbox.tar")
	images("import", labFiles+"/tkcoord.tar")
	for name := range strings.FieldsSeq(images("list", "--quiet")) {
		if strings.Contains(name, "/tkcoord:") {
			images("tag", "--force", name, firstImage, nextImage)
		}
	}
}

// createVolumes provides empty volumes to the default storage class. None is used twice.
func createVolumes(t *testing.T) {
	resources := `---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: kubernetes.io/no-provisioner,
  metadata: {name: lab, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}}`
	for i := range 20 {
		path := fmt.Sprint("/var/lib/volumes/", i)
		must(t, os.MkdirAll(path, 0o755))
		resources += fmt.Sprintf(`
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: volume-%d}, spec: {local: {path: %s},
  storageClassName: lab, capacity: {storage: 10Gi}, accessModes: [ReadWriteOnce],
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}}}`, i, path)
	}
	apply(t, resources)
}
