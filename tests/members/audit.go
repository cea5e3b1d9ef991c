package members

import (
	"bytes"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
)

// AuditLine is a line of a member's audit log.
type AuditLine struct {
	Event, Time, Operation, Subject, Error string
	User, Certificate, Address, Member     string
	Method, Key, RangeEnd, History         string
	Sequence, Index, Revision, Count       int64
	Put, Deleted                           []string
}

// Audit makes the member write an audit log from its next start on. The log outlasts the data directory.
func (m *Member) Audit() { m.Set("--audit-log-dir", m.Log+".audit") }

// AuditText returns the complete lines of a stream: changes or events.
func (m *Member) AuditText(stream string) []byte {
	var text []byte
	files, _ := filepath.Glob(filepath.Join(m.Argument("--audit-log-dir"), stream+"-*.jsonl*"))
	for _, file := range files {
		content, _ := os.ReadFile(file)
		text = append(text, content[:bytes.LastIndexByte(content, '\n')+1]...)
	}
	return text
}

// RotateAudit does what logrotate does with create and compress, without compressing: it replaces each file
// with an empty one, and keeps only a copy.
func (m *Member) RotateAudit() error {
	files, err := filepath.Glob(filepath.Join(m.Argument("--audit-log-dir"), "*.jsonl"))
	for _, file := range files {
		if info, missing := os.Stat(file); missing != nil || info.Size() == 0 {
			continue
		}
		moved := m.Log + ".rotating"
		err = errors.Join(err, os.Rename(file, moved))
		if empty, exists := os.OpenFile(file, os.O_CREATE|os.O_EXCL, 0o600); exists == nil {
			err = errors.Join(err, empty.Close())
		}
		content, unread := os.ReadFile(moved)
		err = errors.Join(err, unread, os.WriteFile(file+".1", content, 0o600), os.Remove(moved))
	}
	return err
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
