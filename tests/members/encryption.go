package members

// Encryption at rest.

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
)

// EncryptionStatus is what `orrery encryption` says about one member.
type EncryptionStatus struct {
	Name, State, MasterKeyError string
	Keys                        []struct{ ID, MasterKey string }
	PlaintextDirs               []string
}

// Encryption runs `orrery encryption`, and returns the members' states even if it fails.
func (t Tool) Encryption(arguments ...string) ([]EncryptionStatus, error) {
	output, err := t.Do("encryption", append(arguments, "--output=json")...)
	var report struct{ Members []EncryptionStatus }
	invalid := json.Unmarshal([]byte(output), &report)
	return report.Members, errors.Join(err, invalid)
}

// FilesWith returns the files that contain one of the texts: those below the data directory, and, for root,
// the deleted ones that the process has open. A running member must be paused, or files may be missed.
func (m *Member) FilesWith(texts ...string) (found []string, err error) {
	search := func(path string) error {
		content, err := os.ReadFile(path)
		for _, text := range texts {
			if bytes.Contains(content, []byte(text)) {
				found = append(found, path)
				break
			}
		}
		return err
	}
	err = filepath.WalkDir(m.Argument("--data-dir"), func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() {
			err = search(path)
		}
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		return err
	})
	for _, path := range m.DeletedFiles() {
		// It may have been closed since.
		_ = search(path)
	}
	return found, err
}

// DeletedFiles returns paths by which the process's open, deleted files in the data directory can be read.
func (m *Member) DeletedFiles() (paths []string) {
	if m.Process == nil {
		return nil
	}
	// The pattern is valid.
	descriptors, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", m.Process.Command.Process.Pid))
	for _, path := range descriptors {
		target, err := os.Readlink(path)
		if err == nil && strings.HasPrefix(target, m.Argument("--data-dir")) && strings.HasSuffix(target, " (deleted)") {
			paths = append(paths, path)
		}
	}
	return paths
}

// PrependKey adds a new first key to a key file, atomically.
func PrependKey(file string) error {
	old, err := os.ReadFile(file)
	if err == nil {
		err = os.WriteFile(file+".new", append([]byte(NewSecret()+"\n"), old...), 0o600)
	}
	if err != nil {
		return err
	}
	return os.Rename(file+".new", file)
}
