package fsm

import (
	"bytes"
	"compress/flate"
	"encoding/binary"
	"io"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/strategy"
)

// maxEnumLen is the maximum length of the name of a strategy, mode, meter or algorithm.
const maxEnumLen = 64 // bytes

// appendPolicy appends the encoding of a policy. All kinds of policies share one layout, in which a
// few fields are omitted when unused. Equal policies have equal encodings. Floating-point numbers
// are encoded as their exact bits.
func appendPolicy(b []byte, p *policy.Policy) []byte {
	b = appendString(b, p.Name)
	kind := byte(p.Kind)
	if p.Shadow {
		kind |= kindInShadow
	}
	b = append(b, kind)
	b = appendString(b, string(p.Strategy))
	b = binary.AppendUvarint(b, uint64(p.Limit))
	b = appendCadence(b, p.Cadence)
	b = append(binary.AppendUvarint(b, uint64(p.MaxKeys)), byte(p.OnMaxKeys))
	b = appendParams(b, &p.Rate)
	b = appendTier(b, &p.Tier)
	b = binary.AppendUvarint(b, uint64(p.Batch))
	b = appendString(b, string(p.Meter))
	b = appendString(b, p.Pool)
	b = appendGuard(b, &p.Guard)
	var flags byte
	if p.RegionMinimum != 0 {
		flags |= hasRegionMinimum
	}
	if p.NoDenialCache {
		flags |= hasNoDenialCache
	}
	if p.NeverLeases {
		flags |= hasNeverLeases
	}
	if p.Rules != "" {
		flags |= hasRules
	}
	if p.Plans != "" || p.Patterns != "" {
		flags |= hasSizes
	}
	if p.HasWindows() || p.WindowOf != "" || p.BlockFor != 0 {
		flags |= hasWindowsOrBlock
	}
	b = append(b, flags)
	if flags&hasRegionMinimum != 0 {
		b = appendNumbers(b, p.RegionMinimum)
	}
	if flags&hasRules != 0 {
		b = appendString(b, string(p.Rules))
	}
	if flags&hasSizes != 0 {
		b = appendString(appendString(b, string(p.Plans)), string(p.Patterns))
	}
	if flags&hasWindowsOrBlock != 0 {
		b = appendList(appendString(appendNumbers(b, p.BlockFor), p.WindowOf), p.Windows.All(), appendPolicy)
	}
	return b
}

// kindInShadow is set in the byte with the kind of a policy that is in shadow mode.
const kindInShadow = 1 << 7

// Flags of an encoded policy. hasNoDenialCache and hasNeverLeases are the values of the
// policy's boolean fields. The other flags indicate optional fields, which follow at the end of the
// policy in this order.
const (
	hasRegionMinimum = 1 << iota
	hasNoDenialCache
	hasRules
	hasNeverLeases
	hasSizes
	hasWindowsOrBlock
)

const (
	// maxPlainPolicyBytes is the size above which a list of policies is compressed. The rules that are
	// generated from one envoyproxy/ratelimit file can be several times as large as a log entry, and must
	// change together.
	maxPlainPolicyBytes = 64 << 10
	// maxPolicyListBytes bounds a compressed list of policies after decompression.
	maxPolicyListBytes = 32 << 20
	// compressedList takes the place of the number of policies in a compressed list.
	compressedList = maxPolicyBatch + 1
)

// appendPolicies appends the list of policies of a command. A time zone is written once: later
// policies with that zone have a zoneReference in its place. Snapshots must not use this function,
// because the result of the compression may differ between builds.
func appendPolicies(b []byte, all []policy.Policy) []byte {
	start := len(b)
	b = binary.AppendUvarint(b, uint64(len(all)))
	references := make(map[escrow.Zone]escrow.Zone)
	for _, p := range all {
		if ref, repeated := references[p.Cadence.Zone]; repeated {
			p.Cadence.Zone = ref
		} else if p.Cadence.Zone != "" {
			references[p.Cadence.Zone] = zoneReference(len(references))
		}
		b = appendPolicy(b, &p)
	}
	return compressList(b, start)
}

// appendNames appends the list of policy names of a command. Like appendPolicies, it is not for snapshots.
func appendNames(b []byte, names []string) []byte {
	return compressList(appendList(b, names, func(b []byte, name *string) []byte { return appendString(b, *name) }), len(b))
}

// compressList compresses the encoded list at b[start:] if it is large.
func compressList(b []byte, start int) []byte {
	if n := len(b) - start; n <= maxPlainPolicyBytes || n > maxPolicyListBytes {
		return b
	}
	// These calls fail only for an invalid level or a failing writer.
	var compressed bytes.Buffer
	w, _ := flate.NewWriter(&compressed, flate.DefaultCompression)
	_, _ = w.Write(b[start:])
	_ = w.Close()
	return appendString(binary.AppendUvarint(b[:start], compressedList), compressed.String())
}

func (r *reader) policyList() []policy.Policy { return readCompressible(r, (*reader).plainPolicyList) }

func (r *reader) nameList() []string {
	return readCompressible(r, func(r *reader, n int) (all []string) {
		for ; n > 0 && r.err == nil; n-- {
			all = append(all, r.string(policy.MaxNameLen))
		}
		return all
	})
}

// readCompressible decodes a list that has passed through compressList. readPlain decodes n elements.
func readCompressible[T any](r *reader, readPlain func(r *reader, n int) []T) []T {
	n := r.count(compressedList)
	if n != compressedList {
		return readPlain(r, int(n))
	}
	data, err := io.ReadAll(io.LimitReader(flate.NewReader(bytes.NewReader(r.bytes(maxPolicyListBytes))), maxPolicyListBytes))
	plain := reader{buf: data, format: r.format, err: err}
	all := readPlain(&plain, int(plain.count(maxPolicyBatch)))
	if plain.err != nil || len(plain.buf) > 0 {
		r.fail("compressed policies cannot be read")
	}
	return all
}

func (r *reader) plainPolicyList(n int) (all []policy.Policy) {
	zones := make(map[escrow.Zone]escrow.Zone) // by reference
	all = slices.Grow(all, min(n, len(r.buf)))
	for ; n > 0 && r.err == nil; n-- {
		p := r.policy()
		if zone, isReference := zones[p.Cadence.Zone]; isReference {
			p.Cadence.Zone = zone
		} else if p.Cadence.Zone != "" {
			zones[zoneReference(len(zones))] = p.Cadence.Zone
		}
		all = append(all, p)
	}
	return all
}

// zoneReference stands for the distinct zone with the index i in a list of policies. It has no name, so it
// differs from every valid zone.
func zoneReference(i int) escrow.Zone { return escrow.Zone(binary.AppendUvarint([]byte{0}, uint64(i))) }

func (r *reader) policy() policy.Policy { return r.policyWithWindows(policy.MaxWindows) }

// policyWithWindows decodes a policy that has at most maxWindows windows.
func (r *reader) policyWithWindows(maxWindows uint64) policy.Policy {
	name, kind := r.string(policy.MaxNameLen), r.u8()
	p := policy.Policy{
		Name:      name,
		Kind:      policy.Kind(kind &^ kindInShadow),
		Shadow:    kind&kindInShadow != 0,
		Strategy:  policy.Strategy(r.string(maxEnumLen)),
		Limit:     r.credits(),
		Cadence:   r.cadence(),
		MaxKeys:   r.int(),
		OnMaxKeys: policy.Overflow(r.count(uint64(policy.Allow))),
		Rate:      r.params(),
		Tier:      r.tier(),
		Batch:     r.int(),
		Meter:     policy.MeterName(r.string(maxEnumLen)),
		Pool:      r.string(policy.MaxNameLen),
		Guard:     r.guard(),
	}
	flags := r.u8()
	p.NoDenialCache, p.NeverLeases = flags&hasNoDenialCache != 0, flags&hasNeverLeases != 0
	if flags&hasRegionMinimum != 0 {
		p.RegionMinimum = policy.Fraction(r.count(uint64(policy.Whole)))
	}
	if flags&hasRules != 0 {
		p.Rules = policy.Rules(r.string(policy.MaxRuleBytes))
	}
	if flags&hasSizes != 0 {
		p.Plans, p.Patterns = policy.Sizes(r.string(policy.MaxSizesBytes)), policy.Sizes(r.string(policy.MaxSizesBytes))
	}
	if flags&hasWindowsOrBlock != 0 {
		p.BlockFor, p.WindowOf = r.millis(), r.string(policy.MaxNameLen)
		p.Windows = policy.WindowsOf(readList(r, maxWindows, func(r *reader) policy.Policy { return r.policyWithWindows(0) }))
	}
	return p
}

// Flags in the first byte of an encoded cadence, whose other bits are its kind.
const (
	hasZone        = 1 << 7
	hasBillingDays = 1 << 6
)

func appendCadence(b []byte, c escrow.Cadence) []byte {
	head := byte(c.Kind)
	if c.Zone != "" {
		head |= hasZone
	}
	if c.BillingDays {
		head |= hasBillingDays
	}
	b = binary.AppendVarint(append(b, head), int64(c.Period))
	b = binary.AppendVarint(b, int64(c.Anchor))
	b = binary.AppendVarint(b, int64(c.OffsetMinutes))
	b = binary.AppendVarint(b, int64(c.WeekStart))
	if c.Zone != "" {
		b = appendString(b, string(c.Zone))
	}
	return b
}

func (r *reader) cadence() escrow.Cadence {
	head := r.u8()
	c := escrow.Cadence{
		Kind:          escrow.Kind(head &^ (hasZone | hasBillingDays)),
		Period:        clock.Millis(r.varint()),
		Anchor:        clock.Millis(r.varint()),
		OffsetMinutes: int32(r.varint()),
		WeekStart:     int32(r.varint()),
		BillingDays:   head&hasBillingDays != 0,
	}
	if head&hasZone != 0 {
		c.Zone = escrow.Zone(r.string(escrow.MaxZoneLen))
	}
	return c
}

func appendParams(b []byte, p *strategy.Params) []byte {
	b = appendString(b, string(p.Name))
	for _, x := range [...]uint64{
		math.Float64bits(p.Limit), math.Float64bits(p.Period), math.Float64bits(p.Burst),
		math.Float64bits(p.Capacity), math.Float64bits(p.RefillPerSec),
	} {
		b = binary.LittleEndian.AppendUint64(b, x)
	}
	b = binary.AppendUvarint(b, uint64(p.Buckets))
	b = appendCadence(b, p.Cadence)
	return appendBool(b, p.Rolling)
}

func (r *reader) params() strategy.Params {
	return strategy.Params{
		Name:         strategy.Name(r.string(maxEnumLen)),
		Limit:        math.Float64frombits(r.u64()),
		Period:       math.Float64frombits(r.u64()),
		Burst:        math.Float64frombits(r.u64()),
		Capacity:     math.Float64frombits(r.u64()),
		RefillPerSec: math.Float64frombits(r.u64()),
		Buckets:      r.int(),
		Cadence:      r.cadence(),
		Rolling:      r.bool(),
	}
}

func appendTier(b []byte, t *policy.Tier) []byte {
	b = appendString(b, string(t.Mode))
	b = binary.AppendUvarint(b, uint64(t.Batch))
	b = binary.LittleEndian.AppendUint64(b, math.Float64bits(t.LowWater))
	b = appendBool(b, t.WindowCoupled)
	b = binary.AppendVarint(b, int64(t.ReturnIdleAfter))
	b = appendString(b, string(t.Sizing))
	b = binary.LittleEndian.AppendUint64(b, math.Float64bits(t.OrderCost))
	return binary.LittleEndian.AppendUint64(b, math.Float64bits(t.StrandPenalty))
}

func (r *reader) tier() policy.Tier {
	return policy.Tier{
		Mode:            policy.Mode(r.string(maxEnumLen)),
		Batch:           r.int(),
		LowWater:        math.Float64frombits(r.u64()),
		WindowCoupled:   r.bool(),
		ReturnIdleAfter: clock.Millis(r.varint()),
		Sizing:          policy.Sizing(r.string(maxEnumLen)),
		OrderCost:       math.Float64frombits(r.u64()),
		StrandPenalty:   math.Float64frombits(r.u64()),
	}
}

func appendGuard(b []byte, c *concurrency.Config) []byte {
	for _, n := range [...]int{c.MinLimit, c.MaxLimit, c.InitialLimit, c.RTTWindow} {
		b = binary.AppendUvarint(b, uint64(n))
	}
	b = appendString(b, string(c.Algorithm))
	b = binary.LittleEndian.AppendUint64(b, math.Float64bits(c.Smoothing))
	b = binary.LittleEndian.AppendUint64(b, math.Float64bits(c.Tolerance))
	b = binary.LittleEndian.AppendUint64(b, math.Float64bits(c.BackoffRatio))
	b = appendBool(b, c.PerKey)
	if c.MaxLimit == 0 {
		return b // the policy does not limit concurrency
	}
	b = appendNumbers(b, c.Heartbeat, c.Recalibration.Every)
	b = appendNumbers(b, c.Recalibration.Limit, c.Recalibration.Samples)
	return appendBool(appendString(b, string(c.Aggregate)), c.LocalOnly)
}

func (r *reader) guard() concurrency.Config {
	c := concurrency.Config{
		MinLimit:     r.int(),
		MaxLimit:     r.int(),
		InitialLimit: r.int(),
		RTTWindow:    r.int(),
		Algorithm:    concurrency.Algorithm(r.string(maxEnumLen)),
		Smoothing:    math.Float64frombits(r.u64()),
		Tolerance:    math.Float64frombits(r.u64()),
		BackoffRatio: math.Float64frombits(r.u64()),
		PerKey:       r.bool(),
	}
	if c.MaxLimit != 0 {
		c.Heartbeat = r.millis()
		c.Recalibration = concurrency.Recalibration{Every: r.millis(), Limit: r.int(), Samples: r.int()}
		c.Aggregate, c.LocalOnly = concurrency.Aggregate(r.string(maxEnumLen)), r.bool()
	}
	return c
}
