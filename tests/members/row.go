package members

import (
	"fmt"
	"time"
)

// PrintRow prints a figure for a table of targets, with tabs between what it is, its value, a comparison, the
// target and the unit. Times are in seconds.
func PrintRow(what string, value any, comparison string, target any, unit string) {
	switch number := value.(type) {
	case time.Duration:
		value = fmt.Sprintf("%.2f", number.Seconds())
	case float64:
		value = fmt.Sprintf("%.2f", number)
	}
	fmt.Printf("%s\t%v\t%s\t%v\t%s\n", what, value, comparison, target, unit)
}
