package members

import (
	"encoding/json"
	"errors"
	"os/exec"
	"strings"
)

// Tool gives orders to an Orrery, with its own commands.
type Tool struct {
	Binary string
	// Flags say how the Orrery is reached.
	Flags []string
}

// Report is what the tool says of a connected cluster in JSON.
type Report struct {
	Name, ConnectivityStatus, Reason, Version string
	Revision, DBSize                          int64
	Alarms, Blockers, Warnings, Steps         []string
	Members                                   []struct {
		Name, Version string
		IsLeader      bool
	}
	Certificates []struct{ Of, ExpirationTime string }
	Kinds        []struct {
		Prefix               string
		Keys, Writes, Growth int64
	}
	HottestKeys []struct {
		Key    string
		Writes int64
	}
	Standby struct {
		State, Reason                                string
		Revision, Lag, ComparedRevision, CopiedBytes int64
	}
}

// Run returns what `orrery migrate` prints; the error is what it says if it fails.
func (t Tool) Run(arguments ...string) (string, error) { return t.run("migrate", arguments) }

func (t Tool) run(tool string, arguments []string) (string, error) {
	all := append(append([]string{tool}, arguments...), t.Flags...)
	output, err := exec.Command(t.Binary, all...).Output()
	if exit := (*exec.ExitError)(nil); errors.As(err, &exit) {
		err = errors.New(strings.TrimSpace(string(exit.Stderr)))
	}
	return string(output), err
}

// Report runs an order about one cluster.
func (t Tool) Report(arguments ...string) (report Report, err error) {
	output, err := t.Run(append(arguments, "--output=json")...)
	if err == nil {
		err = json.Unmarshal([]byte(output), &report)
	}
	return report, err
}
