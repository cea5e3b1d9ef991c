package helm

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"orrery.invalid/tests/members"
)

func TestAllVolumesLost(t *testing.T) {
	const backup = "--set=" + production
	r := newProduction(t, "restore")
	r.deploy("--wait", backup)
	w := r.startWriter(r.credentials("client"))
	w.step("install", 3, func() { time.Sleep(2 * time.Second) })
	covered := w.awaitBackup()

	r.loseVolumes(0, 1, 2)
	last := w.revision()
	eventually(t, func() error {
		logs, err := r.tryKubectl("logs", name+"-0")
		if err == nil && !strings.Contains(logs, "has a backup; set --restore=latest") {
			err = fmt.Errorf("the member does not say why it waits:\n%s", logs)
		}
		return err
	})
	// Longer than an installation takes to serve.
	time.Sleep(30 * time.Second)
	if ready := r.pods("status.containerStatuses[0].ready"); w.revision() != last || fmt.Sprint(ready) != "[false false false]" {
		t.Fatalf("the members serve without their data: revision %d after %d, ready %v", w.revision(), last, ready)
	}
	if screen, err := r.tryKubectl("exec", name+"-0", "--", "orrery", "status"); err == nil || !strings.Contains(screen, "--restore") {
		t.Fatalf("orrery status does not say why the member waits: %v\n%s", err, screen)
	}

	// The backup is asynchronous, so it promises only the writes that it had reported.
	w.mutex.Lock()
	for key, revision := range w.acknowledged {
		if revision > covered {
			delete(w.acknowledged, key)
		}
	}
	w.mutex.Unlock()
	w.step("restore", 3, func() { r.deploy("--wait", backup, "--set=restore=latest") })
}

// awaitBackup waits until the backup has all writes so far, and returns its restorable revision.
func (w *writer) awaitBackup() int64 {
	wanted := w.revision()
	var status members.BackupStatus
	eventually(w.t, func() error {
		output, err := w.tryKubectl("exec", name+"-0", "--", "orrery", "backup", "status", "-w", "json")
		if err == nil {
			err = json.Unmarshal([]byte(output), &status)
		}
		if err == nil && status.Restorable.Revision < wanted {
			err = fmt.Errorf("the backup does not reach revision %d: %s", wanted, output)
		}
		return err
	})
	return status.Restorable.Revision
}
