// Package output prints the figures of benchmarks as JSON lines, which benches/report renders.
package output

import (
	"encoding/json"
	"io"
	"log"
)

// Table has a header, which is its first row. No row may be longer than the header.
type Table struct{ Rows [][]string }

// Row appends a row.
func (t *Table) Row(cells ...string) { t.Rows = append(t.Rows, cells) }

// Print writes the table as one line. The renderer joins consecutive tables that have the same header.
func (t *Table) Print(to io.Writer) {
	if err := json.NewEncoder(to).Encode(map[string]any{"head": t.Rows[0], "rows": t.Rows[1:]}); err != nil {
		log.Fatal(err)
	}
}
