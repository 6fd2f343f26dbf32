package strategy

// Cost converts an integer cost to a float64. The conversion is exact up to MaxCost.
func Cost(n int64) float64 { return float64(n) }
