package paired

import (
	"math"
	"testing"
	"time"
)

func TestInterleaveGivesEachTurnToOneCluster(t *testing.T) {
	const offset = time.Millisecond
	for cluster, want := range [2][]time.Duration{{0, 3, 4, 7}, {1, 2, 5, 6}} {
		for turn, interleaved := range want {
			at := time.Duration(turn)*Turn + offset
			if got := Interleave(cluster, at); got != interleaved*Turn+offset {
				t.Errorf("cluster %d: %v becomes %v, want turn %d", cluster, at, got, interleaved)
			}
		}
	}
}

func TestEstimate(t *testing.T) {
	mean, standardError := Estimate([]float64{1, 2, 3, 6})
	if mean != 3 || math.Abs(standardError-1.0801) > 1e-4 {
		t.Errorf("got %v ± %v, want 3 ± 1.0801", mean, standardError)
	}
	if _, unknown := Estimate([]float64{1}); !math.IsNaN(unknown) {
		t.Errorf("one pair has a standard error of %v", unknown)
	}
}
