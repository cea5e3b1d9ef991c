// Package markdown prints the tables that the benchmark pages include.
package markdown

import (
	"fmt"
	"io"
	"strings"
)

// Table has a header, which is its first row. No row may be longer than the header.
type Table struct{ Rows [][]string }

// Row appends a row.
func (t *Table) Row(cells ...string) { t.Rows = append(t.Rows, cells) }

// Print pads the cells so that the columns also line up as text. All but the first are right-aligned.
func (t *Table) Print(to io.Writer) {
	widths := make([]int, len(t.Rows[0]))
	for _, row := range t.Rows {
		for at, cell := range row {
			widths[at] = max(widths[at], len(cell))
		}
	}
	for number, row := range t.Rows {
		for at, cell := range row {
			if at == 0 {
				fmt.Fprintf(to, "| %-*s |", widths[at], cell)
			} else {
				fmt.Fprintf(to, " %*s |", widths[at], cell)
			}
		}
		fmt.Fprintln(to)
		if number == 0 {
			fmt.Fprintf(to, "| %s |", strings.Repeat("-", widths[0]))
			for _, width := range widths[1:] {
				fmt.Fprintf(to, " %s: |", strings.Repeat("-", max(width-1, 1)))
			}
			fmt.Fprintln(to)
		}
	}
}
