//go:build kubelet && linux

package chart

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"
)

// Kubernetes leaves network policies to a network plugin, and neither Debian nor conda-forge has one that
// enforces them. This file does so with iptables, for ingress rules whose peers have only matchLabels.

const apiProxy = "127.0.0.1:8001"

// A selector is a label selector. The zero value selects everything.
type selector struct{ MatchLabels map[string]string }

func (s *selector) matches(labels map[string]string) bool {
	for name, value := range s.MatchLabels {
		if labels[name] != value {
			return false
		}
	}
	return true
}

// An apiObject has the fields that the firewall needs from a pod, a namespace or a network policy.
type apiObject struct {
	Metadata struct {
		Name, Namespace string
		Labels          map[string]string
	}
	Status struct{ PodIP string }
	Spec   struct {
		PodSelector selector
		Ingress     []struct {
			From  []policyPeer
			Ports []struct {
				Protocol string
				Port     int
			}
		}
	}
}

type policyPeer struct{ PodSelector, NamespaceSelector *selector }

// selects reports whether the peer of a policy includes a pod. namespaces has the labels of each namespace.
func (p policyPeer) selects(policy, pod *apiObject, namespaces map[string]map[string]string) bool {
	if p.PodSelector != nil && !p.PodSelector.matches(pod.Metadata.Labels) {
		return false
	}
	if p.NamespaceSelector != nil {
		return p.NamespaceSelector.matches(namespaces[pod.Metadata.Namespace])
	}
	return p.PodSelector != nil && pod.Metadata.Namespace == policy.Metadata.Namespace
}

func listObjects(path string) ([]*apiObject, error) {
	res, err := http.Get("http://" + apiProxy + path)
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("list %s: %s", path, res.Status)
	}
	var list struct{ Items []*apiObject }
	err = json.NewDecoder(res.Body).Decode(&list)
	return list.Items, err
}

// firewallRules returns the input of iptables-restore for the current pods and policies.
func firewallRules() (string, error) {
	var lists [3][]*apiObject
	for i, path := range []string{"/api/v1/pods", "/api/v1/namespaces", "/apis/networking.k8s.io/v1/networkpolicies"} {
		var err error
		lists[i], err = listObjects(path)
		if err != nil {
			return "", err
		}
	}
	var pods []*apiObject
	for _, pod := range lists[0] {
		if pod.Status.PodIP != "" {
			pods = append(pods, pod)
		}
	}
	namespaces := make(map[string]map[string]string)
	for _, n := range lists[1] {
		namespaces[n.Metadata.Name] = n.Metadata.Labels
	}
	var allow, deny strings.Builder
	for _, policy := range lists[2] {
		for _, target := range pods {
			if (policyPeer{PodSelector: &policy.Spec.PodSelector}).selects(policy, target, namespaces) {
				allow.WriteString(allowedTraffic(policy, target, pods, namespaces))
				fmt.Fprintf(&deny, "-A POLICIES -d %s -j DROP\n", target.Status.PodIP)
			}
		}
	}
	const header = "*filter\n:POLICIES - [0:0]\n-A POLICIES -m conntrack --ctstate ESTABLISHED,RELATED -j RETURN\n"
	return header + allow.String() + deny.String() + "COMMIT\n", nil
}

// allowedTraffic returns the rules for the traffic that a policy lets through to the pod target.
func allowedTraffic(policy, target *apiObject, pods []*apiObject, namespaces map[string]map[string]string) (rules string) {
	for _, ingress := range policy.Spec.Ingress {
		var sources []string
		if len(ingress.From) == 0 {
			sources = []string{"0.0.0.0/0"}
		}
		for _, peer := range ingress.From {
			for _, pod := range pods {
				if peer.selects(policy, pod, namespaces) {
					sources = append(sources, pod.Status.PodIP)
				}
			}
		}
		for _, source := range sources {
			for _, port := range ingress.Ports {
				rules += fmt.Sprintf("-A POLICIES -s %s -d %s -p %s --dport %d -j RETURN\n",
					source, target.Status.PodIP, port.Protocol, port.Port)
			}
		}
	}
	return rules
}

// enforceNetworkPolicies keeps the firewall up to date until the test ends. As in Kubernetes, the
// machine itself can reach all pods.
func enforceNetworkPolicies(t *testing.T) {
	startProcess(t, "kubectl", "proxy", "--port=8001")
	run(t, "iptables", "--wait", "--new-chain", "POLICIES")
	run(t, "iptables", "--wait", "--insert", "FORWARD", "--jump", "POLICIES")
	var updates sync.WaitGroup
	t.Cleanup(updates.Wait)
	updates.Go(func() {
		for installed := ""; t.Context().Err() == nil; time.Sleep(300 * time.Millisecond) {
			rules, err := firewallRules()
			if err != nil || rules == installed { // An error means that the proxy is starting or stopping.
				continue
			}
			cmd := exec.Command("iptables-restore", "--wait", "--noflush")
			cmd.Stdin = strings.NewReader(rules)
			if out, err := cmd.CombinedOutput(); err != nil {
				t.Errorf("iptables-restore: %v: %s", err, out)
				return
			}
			installed = rules
		}
	})
}
