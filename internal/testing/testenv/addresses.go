package testenv

import (
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"
)

var (
	// ipv4Address also matches an address whose last number is a variable, such as 192.0.2.$i.
	ipv4Address = regexp.MustCompile(`\b\d{1,3}\.\d{1,3}\.\d{1,3}\.(?:\d{1,3}\b|[$%{]\w*)`)
	// ipv6Candidate matches a word with at least two colons.
	ipv6Candidate = regexp.MustCompile(`[\w.]*:[\w.]*:[\w.:]*`)
	// hostCandidate matches any word, with the URL scheme before it and the port after it, if it has them.
	hostCandidate = regexp.MustCompile(`(https?://)?(\$?[\w.-]+)(?::(\d{2,5})\b)?`)
	// reservedName matches the host names that are reserved for examples and for private networks.
	reservedName = regexp.MustCompile(`\w\.(?:example|internal|invalid|local|svc|test)$|(?:^|\.)example\.(?:com|net|org)$`)
)

// RequireLocal ends the test if one of the texts names an address beyond this machine. A test calls it
// before it runs a command or a configuration from the documents, and after its own substitutions.
// The argument source says where the texts come from.
//
// The check refuses every IP address that is neither loopback nor unspecified, even one that is only
// data, and every word other than localhost that is recognisable as a host name. It cannot recognise a
// name that has no reserved domain, no URL scheme and no port, such as the one in "--addr node1". It also
// accepts a name without a domain if its port is absent or below 1000, as in a URL of an nginx upstream.
func RequireLocal(t Test, source string, texts ...string) {
	t.Helper()
	if found := findRemoteAddresses(strings.Join(texts, "\n")); len(found) > 0 {
		t.Fatal(fmt.Sprintf("%s names %s, and no test may reach beyond this machine: make the test substitute loopback addresses",
			source, strings.Join(found, ", ")))
	}
}

// findRemoteAddresses returns the addresses in text that RequireLocal refuses, sorted and without duplicates.
func findRemoteAddresses(text string) []string {
	var found []string
	for _, address := range ipv4Address.FindAllString(text, -1) {
		if !strings.HasPrefix(address, "127.") && address != "0.0.0.0" {
			found = append(found, address)
		}
	}
	for _, word := range ipv6Candidate.FindAllString(text, -1) {
		ip, err := netip.ParseAddr(strings.TrimRight(word, "."))
		if err == nil && !ip.Unmap().IsLoopback() && !ip.IsUnspecified() {
			found = append(found, ip.String())
		}
	}
	for _, match := range hostCandidate.FindAllStringSubmatch(strings.ToLower(text), -1) {
		scheme, name, port := match[1], strings.TrimRight(match[2], "."), match[3]
		if isRemoteName(scheme, name, port) {
			found = append(found, name)
		}
	}
	slices.Sort(found)
	return slices.Compact(found)
}

// isRemoteName reports whether a word in lower case is the name of another host. The scheme and the port may be empty.
func isRemoteName(scheme, name, port string) bool {
	switch {
	case reservedName.MatchString(name):
		return true
	case name == "localhost" || strings.HasPrefix(name, "$") || !strings.ContainsAny(name, "abcdefghijklmnopqrstuvwxyz"):
		return false
	case strings.Contains(name, "."):
		return scheme != "" || port != ""
	}
	// A URL without a domain may name an upstream of nginx, and a short number may be part of a key or of a time.
	return len(port) >= 4
}
