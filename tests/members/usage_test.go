package members

import (
	"reflect"
	"testing"
	"time"
)

func TestUsageIsReadFromProc(t *testing.T) {
	stat := "12 (a (b) c) S 1 1 1 0 -1 0 0 0 0 0 250 50 0 0 20 0 9 0 0 0 0\n"
	status := "Name:\ta\nVmHWM:\t 4096 kB\nVmRSS:\t    2048 kB\nRssAnon:\t 1024 kB\n"
	got, err := readUsage(stat, status)
	want := Usage{CPU: 3 * time.Second, Resident: 2 << 20, Anonymous: 1 << 20, PeakResident: 4 << 20}
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, %v, want %+v", got, err, want)
	}
	for _, one := range [][2]string{{"", status}, {stat, "Name:\ta\n"}, {"1 (a) S 1", status}} {
		if _, err := readUsage(one[0], one[1]); err == nil {
			t.Errorf("%q is read", one)
		}
	}
}
