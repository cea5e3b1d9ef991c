package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"path/filepath"
	"time"

	"orrery.invalid/tests/members"
)

// Whichever of these a member logs first, it has noticed.
var discoveries = []string{"detected data corruption on this member", "member stopped on a fatal error"}

// heal damages one member after the other under load.
func (s scene) heal(ctx context.Context) error {
	token, err := members.WriteSecret(s.home, "token")
	c, unready := s.prepare("store", 3)
	if err = errors.Join(err, unready); err != nil {
		return err
	}
	defer c.end()
	// Enough for tables, and for a new member to need a snapshot.
	flags := []string{"--join-token-file=" + token, "--join-replace-interval=0s", "--scrub-interval=1s", "--snapshot-count=2000", "--snapshot-catchup-entries=1000"}
	if err := errors.Join(c.StartHealing(flags...), c.fill(ctx, 10_000, 256)); err != nil {
		return err
	}
	l := startLoad(ctx, c.client, 20*time.Millisecond)
	defer l.end()
	var longest time.Duration
	for round := range s.mishaps {
		// A new member's log has nothing to spoil before that.
		time.Sleep(300 * time.Millisecond)
		m, isTable := c.Members[rand.IntN(3)], rand.IntN(2) == 0
		mishap := map[string]func() error{
			"rm -rf": func() error { return os.RemoveAll(m.Argument("--data-dir")) },
			"dd":     func() error { return m.Spoil(isTable, 4096) },
			"a bit":  func() error { return m.Spoil(isTable, 1) },
		}
		kind := []string{"rm -rf", "dd", "a bit"}[round%3]
		took, err := healed(ctx, m, mishap[kind])
		if err != nil {
			return fmt.Errorf("round %d, %s: %w\n%s", round, kind, err, m.LogEnd(15))
		}
		log.Printf("%s at %s: %.1f s", kind, m.Name, took.Seconds())
		longest = max(longest, took)
	}
	l.end()
	later, differences, err := l.compare(ctx, c.client)
	list, unlisted := c.client.MemberList(ctx)
	if err = errors.Join(err, unlisted); err != nil || len(list.Members) != 3 {
		return fmt.Errorf("members: %v, %v", list, err)
	}
	log.Printf("%d writes were acknowledged, of %d", len(l.acknowledged), len(l.tried))
	row(fmt.Sprintf("corruption, %d times: longest from detection to 3 voters", s.mishaps), longest, "<", 10, "s")
	row("corruption: acknowledged writes lost", len(later)+differences, "<=", 0, "")
	return nil
}

// healed returns the time from the member's noticing until it votes again.
func healed(ctx context.Context, m *members.Member, mishap func() error) (time.Duration, error) {
	const back = "finished joining the cluster"
	if err := os.Truncate(m.Log, 0); err != nil {
		return 0, err
	}
	isNoticed := func() bool { return m.Logged(discoveries[0])+m.Logged(discoveries[1]) > 0 }
	// What is spoilt may be in a file that is deleted before anybody reads it.
	for attempt := 1; !isNoticed(); attempt++ {
		if err := mishap(); err != nil && attempt > 3 || attempt > 5 {
			return 0, errors.Join(err, errors.New("it is not noticed"))
		}
		soon, done := context.WithTimeout(ctx, 5*time.Second)
		if until(soon, "", isNoticed) != nil {
			log.Print("not noticed within 5 s; once more")
		}
		done()
	}
	noticed := time.Now()
	err := until(ctx, "it is back", func() bool { return m.Logged(back) > 0 || !m.Process.Running() })
	took := time.Since(noticed)
	if !m.Process.Running() {
		err = errors.New("its process has ended")
	}
	aside, _ := filepath.Glob(filepath.Join(m.Argument("--data-dir"), "damaged-*"))
	for _, dir := range aside {
		err = errors.Join(err, os.RemoveAll(dir))
	}
	return took, err
}
