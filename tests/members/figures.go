package members

import (
	"math"
	"slices"
	"time"
)

// Quantile is the smallest value that at least that share of the sorted values does not exceed; zero
// of none.
func Quantile[T any](sorted []T, share float64) T {
	if len(sorted) == 0 {
		var none T
		return none
	}
	rank := int(math.Ceil(share * float64(len(sorted))))
	return sorted[min(max(rank, 1), len(sorted))-1]
}

// Median of few values: the mean of the two in the middle where there is none.
func Median(values []float64) float64 {
	if len(values) == 0 {
		return 0
	}
	sorted := slices.Sorted(slices.Values(values))
	middle := len(sorted) / 2
	if len(sorted)%2 == 1 {
		return sorted[middle]
	}
	return (sorted[middle-1] + sorted[middle]) / 2
}

// P99 sorts the times.
func P99(all []time.Duration) time.Duration {
	slices.Sort(all)
	return Quantile(all, 0.99)
}
