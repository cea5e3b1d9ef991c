package members

import "testing"

func TestQuantileIsAValueThatTheShareDoesNotExceed(t *testing.T) {
	hundred := make([]int, 100)
	for at := range hundred {
		hundred[at] = at + 1
	}
	for _, one := range []struct {
		values []int
		share  float64
		want   int
	}{
		{hundred, 0.5, 50}, {hundred, 0.99, 99}, {hundred, 1, 100}, {hundred, 0, 1},
		{[]int{7}, 0.99, 7}, {[]int{1, 2}, 0.5, 1}, {[]int{1, 2, 3}, 0.5, 2}, {nil, 0.5, 0},
	} {
		if got := Quantile(one.values, one.share); got != one.want {
			t.Errorf("%v of %d values: got %d, want %d", one.share, len(one.values), got, one.want)
		}
	}
}

func TestMedian(t *testing.T) {
	for _, one := range []struct {
		values []float64
		want   float64
	}{{nil, 0}, {[]float64{3}, 3}, {[]float64{5, 1, 2}, 2}, {[]float64{4, 1, 2, 3}, 2.5}} {
		if got := Median(one.values); got != one.want {
			t.Errorf("%v: got %v, want %v", one.values, got, one.want)
		}
	}
}
