package host

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strings"
)

// A Capability is a feature of the machine, or of the cluster's setup, that a fault or a network
// mode requires.
type Capability string

const (
	// CanBuild is the Go toolchain, within the module.
	CanBuild Capability = "build"
	// CanHooks is a tkcoord that was built with the faults tag, so that its clocks and log writes
	// can be made to fail. It is a property of the program, and Probe does not report it.
	CanHooks Capability = "hooks"
	// CanLoopback is what the loopback mode needs.
	CanLoopback Capability = "loopback"
	// CanNetns is what the netns mode needs.
	CanNetns Capability = "netns"
	// CanPackets is a network that can lose, double and reorder every packet:
	// that of the netns mode.
	CanPackets Capability = "packets"
	// CanQuota is a processor quota by control group. Without it signals do.
	CanQuota Capability = "quota"
	// CanCutPower is disks whose power can be cut, see Config.Disks.
	CanCutPower Capability = "power"
)

// NoHooksReason explains why a program lacks CanHooks.
const NoHooksReason = "this tkcoord has no fault hooks, which releases leave out"

// A ProbeResult reports whether an attempt to use a capability succeeded.
type ProbeResult struct {
	Capability Capability `json:"capability"`
	OK         bool       `json:"ok"`
	For        string     `json:"for"` // what it is needed for
	Why        string     `json:"why,omitempty"`
}

// A probe tries out one capability. It leaves nothing behind.
type probe struct {
	capability Capability
	purpose    string
	try        func(context.Context) error
}

func probes() []probe {
	return []probe{
		{CanBuild, "mutants and upgrades, which are built from the source", probeBuild},
		{CanLoopback, "hosts as processes, without root", func(context.Context) error { return probeLoopback() }},
		{CanNetns, "hosts as network namespaces (--netns)", func(context.Context) error { return probeNetns() }},
		{CanPackets, "losing, doubling and reordering all packets", func(context.Context) error { return probePackets() }},
		{CanQuota, "processor quotas; pausing in turns does instead", func(context.Context) error { return probeQuota() }},
		{CanCutPower, "cutting the power of nodes: root and loop devices", func(context.Context) error { return probePower() }},
	}
}

// Probe tries out what this machine can do.
func Probe(ctx context.Context) []ProbeResult {
	var all []ProbeResult
	for _, p := range probes() {
		why := MissingCapability(ctx, p.capability)
		all = append(all, ProbeResult{Capability: p.capability, For: p.purpose, OK: why == "", Why: why})
	}
	return all
}

func probeBuild(ctx context.Context) error {
	if _, err := exec.LookPath("go"); err != nil {
		return errors.New("there is no go command on the PATH")
	}
	if err := exec.CommandContext(ctx, "go", "list", Program).Run(); err != nil {
		return errors.New("the working directory is not in a checkout of tkcoord")
	}
	return nil
}

// probePackets needs what probeNetns does. It is a capability of its own since a
// cluster on loopback lacks it on any machine.
func probePackets() error {
	if err := probeNetns(); err != nil {
		return fmt.Errorf("needs --netns: %w", err)
	}
	return nil
}

func probeQuota() error {
	q, err := OpenCPUQuota(NewRunID())
	if err != nil {
		return err
	}
	return q.Close()
}

// MissingCapability returns the reason why the cluster lacks a capability, or "" if it has it.
func (c *Cluster) MissingCapability(need Capability) string {
	switch need {
	case CanPackets, CanNetns:
		if c.cfg.Mode != Netns {
			return fmt.Sprintf("the hosts are on %s, run with --netns as root", c.cfg.Mode)
		}
	case CanLoopback:
		if c.cfg.Mode != Loopback {
			return fmt.Sprintf("the hosts are in %s", c.cfg.Mode)
		}
	case CanHooks:
		if c.cfg.NoFaultHooks {
			return NoHooksReason
		}
	case CanQuota:
		if c.quota == nil {
			return "this machine has no processor quotas"
		}
	case CanCutPower:
		if !c.cfg.Disks {
			return "the nodes have no disks of their own"
		}
	default:
		return MissingCapability(context.Background(), need)
	}
	return ""
}

// MissingCapability tries out one capability, and returns in one line why this machine does not have
// it, "" if it does.
func MissingCapability(ctx context.Context, need Capability) string {
	for _, p := range probes() {
		if p.capability == need {
			if err := p.try(ctx); err != nil {
				return strings.ReplaceAll(err.Error(), "\n", "; ")
			}
			return ""
		}
	}
	return fmt.Sprintf("nobody knows what %q is", need)
}
