package members

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
)

// AuditLine is a line of a member's audit log.
type AuditLine struct {
	Event, Time, Operation, Subject, Error string
	User, Certificate, Address, Member     string
	Method, Key, RangeEnd                  string
	Sequence, Index, Revision, Count       int64
	Put, Deleted                           []string
}

// Audit makes the member write an audit log from its next start on. The log outlasts the data directory.
func (m *Member) Audit() { m.Set("--audit-log-dir", m.Log+".audit") }

// AuditText returns the complete lines of a stream: changes or events.
func (m *Member) AuditText(stream string) []byte {
	var text []byte
	files, _ := filepath.Glob(filepath.Join(m.Argument("--audit-log-dir"), stream+"-*.jsonl"))
	for _, file := range files {
		content, _ := os.ReadFile(file)
		text = append(text, content[:bytes.LastIndexByte(content, '\n')+1]...)
	}
	return text
}

// AuditLines returns the lines of a stream, parsed.
func (m *Member) AuditLines(stream string) (lines []AuditLine, err error) {
	for text := range bytes.Lines(m.AuditText(stream)) {
		var line AuditLine
		if err := json.Unmarshal(text, &line); err != nil {
			return nil, err
		}
		lines = append(lines, line)
	}
	return lines, nil
}
