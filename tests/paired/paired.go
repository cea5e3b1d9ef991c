// Package paired is the method by which two clusters on one machine are compared.
//
// The machine's speed changes by a tenth from one minute to the next, so both clusters run at once and get
// the load in short turns. Two clusters of one build differ by a few per cent for as long as they run, so a
// result is the mean of several new pairs.
package paired

import (
	"math"
	"time"
)

// Turn is how long one cluster has the load.
const Turn = 300 * time.Millisecond

// Order is the repeating sequence of turns, in which neither cluster always follows the other.
var Order = [4]int{0, 1, 1, 0}

// Interleave converts a time in the schedule of cluster 0 or 1 to the time of a run in which both take turns.
func Interleave(cluster int, at time.Duration) time.Duration {
	// Each cluster has one of every two turns of the run.
	turn := 2 * (at / Turn)
	if Order[int(turn)%len(Order)] != cluster {
		turn++
	}
	return turn*Turn + at%Turn
}

// Estimate returns the mean of the pairs' results, and its standard error, which is NaN for a single pair.
func Estimate(results []float64) (mean, standardError float64) {
	n := float64(len(results))
	for _, result := range results {
		mean += result / n
	}
	var squares float64
	for _, result := range results {
		squares += (result - mean) * (result - mean)
	}
	return mean, math.Sqrt(squares / (n - 1) / n)
}
