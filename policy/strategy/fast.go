package strategy

// resolution is the spacing, in ms, of the float64 values that represent the instants from 2004 to
// 2039.
const resolution = 1.0 / 4096

// fastGCRA implements GCRA for rates at which consecutive units are due less than resolution apart.
// A float64 arrival time cannot count such units, so fastGCRA uses the equivalent token bucket,
// whose capacity is the burst. (ThrottleKit's reference implementation rounds each unit's interval
// to a multiple of resolution. Below half of resolution the interval becomes zero, and that
// implementation admits any number of requests.)
type fastGCRA struct {
	tokenBucket
	period float64
}

func newFastGCRA(p Params) fastGCRA {
	r := min(p.Limit/p.Period, MaxNumber)
	return fastGCRA{tokenBucket{capacity: p.Burst, r: r, ttl: max(1, ceil(p.Burst/r))}, p.Period}
}

func (*fastGCRA) Name() Name        { return GCRA }
func (g *fastGCRA) Window() float64 { return g.period }
