package chart

import (
	"bytes"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/ports"
)

// startProcess starts a program that runs until the test ends.
func startProcess(t *testing.T, name string, args ...string) {
	t.Helper()
	var out bytes.Buffer
	cmd := exec.CommandContext(t.Context(), name, args...)
	cmd.Stdout, cmd.Stderr = &out, &out
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	var running sync.WaitGroup
	running.Go(func() {
		if err := cmd.Wait(); t.Context().Err() == nil { // The end of the test's context kills the process.
			t.Errorf("%s has ended early: %v", name, err)
		}
	})
	t.Cleanup(func() {
		running.Wait()
		if t.Failed() {
			t.Logf("the end of the log of %s:\n%s", name, out.Bytes()[max(0, out.Len()-2000):])
		}
	})
}

// startAPIServer starts etcd and kube-apiserver, and directs kubectl and Helm to them. It starts no
// controllers and no kubelet.
func startAPIServer(t *testing.T) {
	t.Helper()
	dir := t.TempDir()
	tokens, signingKey := filepath.Join(dir, "tokens.csv"), filepath.Join(dir, "signing.key")
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	keyText := pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)})
	err = errors.Join(os.WriteFile(signingKey, keyText, 0o600), os.WriteFile(tokens, []byte("secret,admin,admin,system:masters\n"), 0o600))
	if err != nil {
		t.Fatal(err)
	}
	etcd, address := "http://"+ports.Must(t), ports.Must(t)
	_, port, _ := net.SplitHostPort(address)
	startProcess(t, "etcd", "--data-dir="+filepath.Join(dir, "etcd"), "--listen-client-urls="+etcd, "--advertise-client-urls="+etcd,
		"--listen-peer-urls=http://"+ports.Must(t))
	startProcess(t, "kube-apiserver", "--etcd-servers="+etcd, "--bind-address=127.0.0.1", "--secure-port="+port, "--cert-dir="+dir,
		"--advertise-address=192.0.2.1", "--service-cluster-ip-range=198.51.100.0/24", "--token-auth-file="+tokens,
		"--kubelet-preferred-address-types=InternalIP",
		"--watch-cache=false", // With this version of etcd, the cache lags and makes requests time out.
		"--service-account-issuer=test", "--service-account-key-file="+signingKey, "--service-account-signing-key-file="+signingKey)
	t.Setenv("KUBECONFIG", filepath.Join(dir, "config"))
	run(t, "kubectl", "config", "set-cluster", "test", "--server=https://"+address,
		"--certificate-authority="+filepath.Join(dir, "apiserver.crt"), "--tls-server-name=kubernetes")
	run(t, "kubectl", "config", "set-credentials", "admin", "--token=secret")
	run(t, "kubectl", "config", "set-context", "test", "--cluster=test", "--user=admin", "--namespace=limits")
	run(t, "kubectl", "config", "use-context", "test")
	for deadline := time.Now().Add(3 * time.Minute); ; time.Sleep(time.Second) {
		out, err := exec.CommandContext(t.Context(), "kubectl", "get", "--raw=/readyz").CombinedOutput()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("the API server is not ready: %v\n%s", err, out)
		}
	}
}

// apply sends resources to the API server, and fails for unknown fields and for warnings, such as
// those about a pod that violates the Pod Security Standards.
func apply(t *testing.T, resources string, args ...string) {
	t.Helper()
	args = append([]string{"apply", "--server-side", "--validate=strict", "--warnings-as-errors", "--filename=-"}, args...)
	cmd := exec.CommandContext(t.Context(), "kubectl", args...)
	cmd.Stdin = strings.NewReader(resources)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("the API server refuses the resources: %v\n%s", err, out)
	}
}

// defineKind defines a custom resource that accepts any fields, in place of that of an operator.
func defineKind(t *testing.T, group, kind string) {
	t.Helper()
	plural := strings.ToLower(kind) + "s"
	apply(t, fmt.Sprintf(`{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: %[3]s.%[1]s},
  spec: {group: %[1]s, scope: Namespaced, names: {kind: %[2]s, plural: %[3]s}, versions: [{name: v1, served: true, storage: true,
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}`, group, kind, plural))
	run(t, "kubectl", "wait", "--for=condition=Established", "crd/"+plural+"."+group)
}

func testCluster(t *testing.T) {
	startAPIServer(t)
	run(t, "kubectl", "create", "namespace", "limits")
	run(t, "kubectl", "label", "namespace", "limits", "pod-security.kubernetes.io/warn=restricted")
	defineKind(t, "cert-manager.io", "Certificate")
	defineKind(t, "monitoring.coreos.com", "PodMonitor")
	defineKind(t, "monitoring.coreos.com", "PrometheusRule")
	for _, values := range [][]string{
		{}, {"--set=replicas=1"}, {typical}, {everything}, {everything, "--set=tls.certManager.csiDriver=true"},
	} {
		apply(t, render(t, append(values, "--namespace=limits")...), "--dry-run=server")
	}

	// The hook for the policies would wait for a pod.
	upgrade := func(values ...string) {
		t.Helper()
		run(t, "helm", append([]string{"upgrade", "--install", "--no-hooks", "tkcoord", "tkcoord", everything}, values...)...)
	}
	get := func(resource, path string) string {
		t.Helper()
		return run(t, "kubectl", "get", resource, "--output=jsonpath={.items[*]."+path+"}")
	}
	upgrade("--set=image.tag=typo")
	upgrade()
	if got := get("jobs", "spec.template.spec.containers[0].image"); got != "registry.example.com/tkcoord:1.0" {
		t.Errorf("after an early upgrade, the jobs have the images %q; want one job with the corrected image", got)
	}
	job, revision := get("jobs", "metadata.uid"), get("statefulsets", "spec.template")
	upgrade("--set=replicas=3")
	if get("jobs", "metadata.uid") != job || get("statefulsets", "spec.template") != revision {
		t.Error("scaling repeats the bootstrap job, or restarts the nodes")
	}
	for _, command := range []string{"operator", "snapshot"} {
		template := run(t, "kubectl", "get", "configmap", "limits-maintenance", "--output=jsonpath={.data."+command+"}")
		apply(t, strings.ReplaceAll(template, "@NODE@", "limits-0"), "--dry-run=server")
	}
	run(t, "helm", "uninstall", "tkcoord")
}
