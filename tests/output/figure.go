package output

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"
)

// PrintFigure prints a figure and whether it meets its target. The relation is <, <=, >, >=, or "none" without a
// target. Times are in seconds.
func PrintFigure(what string, value any, relation string, target any, unit string) {
	figure(what, value, relation, target, unit).Print(os.Stdout)
}

// Verdict returns the cell that says whether a target is met.
func Verdict(isMet bool) string {
	if isMet {
		return "met"
	}
	return "MISSED"
}

func figure(what string, value any, relation string, target any, unit string) *Table {
	switch number := value.(type) {
	case time.Duration:
		value = fmt.Sprintf("%.2f", number.Seconds())
	case float64:
		value = fmt.Sprintf("%.2f", number)
	}
	if duration, isDuration := target.(time.Duration); isDuration {
		target = duration.Seconds()
	}
	row := []string{what, strings.TrimSpace(fmt.Sprint(value, " ", unit)), "", ""}
	if relation != "none" {
		row[2] = strings.TrimSpace(fmt.Sprintf("%s %v %s", relation, target, unit))
		row[3] = Verdict(holds(fmt.Sprint(value), relation, fmt.Sprint(target)))
	}
	return &Table{[][]string{{"measurement", "result", "target", "verdict"}, row}}
}

// holds compares the figures as they are printed. What is not a number, or not a relation, does not hold.
func holds(value, relation, target string) bool {
	a, errA := strconv.ParseFloat(value, 64)
	b, errB := strconv.ParseFloat(target, 64)
	return errA == nil && errB == nil && map[string]bool{"<": a < b, "<=": a <= b, ">": a > b, ">=": a >= b}[relation]
}
