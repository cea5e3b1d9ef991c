package output

import (
	"math"
	"strings"
	"testing"
	"time"
)

func TestFigureIsComparedWithItsTarget(t *testing.T) {
	for want, table := range map[string]*Table{
		"0.46 s|<= 1 s|met":     figure("", 460*time.Millisecond, "<=", 1, "s"),
		"30.00 s|< 30 s|MISSED": figure("", 30*time.Second, "<", 30*time.Second, "s"),
		"+10.2 %|<= 3 %|MISSED": figure("", "+10.2", "<=", 3, "%"),
		"498|>= 475|met":        figure("", 498, ">=", 475, ""),
		"NaN|> 0|MISSED":        figure("", math.NaN(), ">", 0, ""),
		"0|= 0|MISSED":          figure("", 0, "=", 0, ""),
		"2 of 9||":              figure("", 2, "none", 0, "of 9"),
	} {
		if got := strings.Join(table.Rows[1][1:], "|"); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
