package main

// What must hold at the end of the soak test, beyond the scenario's checks.

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"

	"orrery.invalid/tests/members"
)

// verify adds a row to the table for each check.
func (s *soak) verify(ctx context.Context) {
	for _, check := range []struct {
		name string
		run  func(context.Context) error
	}{
		{"all pods run", func(ctx context.Context) error { return s.podsRun(ctx, "web:1") }},
		{"the members' hashes agree", s.verifyHashes},
		{"`orrery backup verify`", s.verifyBackup},
		{"`orrery audit verify`, on each member", s.verifyAuditChains},
		{"the audit logs have the writers' acknowledged writes", s.verifyAuditContents},
		{"`orrery encryption status`", func(ctx context.Context) error { return s.awaitCommand(ctx, "encryption", "status") }},
	} {
		verdict := "passed"
		if err := check.run(ctx); err != nil {
			verdict = "FAILED"
			s.violated("%s: %v", check.name, err)
		}
		s.row(check.name, verdict)
	}
	for resource, name := range resourceNames {
		if t := trendOf(s.samples, resource); s.plan.length >= shortestJudgedRun && !t.levelsOff() {
			s.violated("%s does not level off: %v", name, t.quarters)
		}
	}
}

// verifyHashes retries, because a member may be behind, or a compaction may fall between two calls. Once members have
// diverged, no attempt succeeds.
func (s *soak) verifyHashes(ctx context.Context) error {
	return eventually(ctx, patience, func() error {
		limited, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		return members.SameHashes(limited, s.etcd, s.members.Endpoints())
	})
}

func (s *soak) verifyBackup(ctx context.Context) error {
	if err := s.awaitCommand(ctx, "backup", "status"); err != nil {
		return err
	}
	output, err := s.admin.Do("backup", "verify", "--backup="+s.files.backupURL(), "--backup-key-file="+s.files.backupKey)
	s.say("%s", output)
	return err
}

func (s *soak) verifyAuditChains(ctx context.Context) error {
	if err := s.awaitCommand(ctx, "audit", "status"); err != nil {
		return err
	}
	for member := range memberCount {
		output, err := members.Tool{Binary: s.server}.Do("audit", "verify", s.members.Member(member).Argument("--audit-log-dir"))
		s.say("%s", output)
		if err != nil {
			return fmt.Errorf("%s: %w", s.members.Name(member), err)
		}
	}
	return nil
}

// verifyAuditContents merges the logs, because a member that has received a snapshot lacks the changes before it.
func (s *soak) verifyAuditContents(context.Context) error {
	logged := map[int64]bool{}
	for member := range memberCount {
		for text := range bytes.Lines(s.members.Member(member).AuditText("changes")) {
			var line members.AuditLine
			if err := json.Unmarshal(text, &line); err != nil {
				return fmt.Errorf("%s: %w", s.members.Name(member), err)
			}
			if line.User == apiServerUser && len(line.Put) > 0 {
				logged[line.Revision] = true
			}
		}
	}
	for _, write := range s.ledger.all() {
		if !logged[write.revision] {
			return fmt.Errorf("no log has a put by %s at revision %d", apiServerUser, write.revision)
		}
	}
	return nil
}
