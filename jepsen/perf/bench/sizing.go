package bench

import "fmt"

// lowRates are rates of strict checks, per second, at which the fixed cost of log entries dominates.
var lowRates = []int{200, 2000}

// atRate returns the name of the contender that sends gRPC checks at one of the lowRates.
func atRate(rate int) string {
	return fmt.Sprintf("%s, %s a second", unaryChecks, rounded(float64(rate)))
}

// predictCores is the formula of docs/operators/sizing.md. It returns the cores that all nodes together use for a rate of strict
// checks per second, given samples with one caller and with many.
func predictCores(rate float64, alone, busy *sample) float64 {
	entries := rate / (1 + rate*alone.medianLatency()/1e3)
	return (entries*alone.cpuPerOp() + rate*busy.cpuPerOp()) / 1e6
}

// sizingRatios compares the processor time at each of the lowRates with the formula's prediction from the same round.
// samples has the rounds of each contender.
func sizingRatios(samples map[string][]sample) (ratios []Ratio) {
	for _, rate := range lowRates {
		var rounds []float64
		for i, s := range samples[atRate(rate)] {
			predicted := predictCores(s.rate(), &samples[unaryChecks+oneCaller][i], &samples[unaryChecks][i])
			rounds = append(rounds, s.cpu.Seconds()/s.took.Seconds()/predicted)
		}
		if len(rounds) > 0 {
			name := fmt.Sprintf("server CPU at %s checks a second ÷ the sizing formula", rounded(float64(rate)))
			ratios = append(ratios, newRatio(name, rounds...))
		}
	}
	return ratios
}
