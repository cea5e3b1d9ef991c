package helm

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

// installCRDs adds the resource types of Argo CD, Flux, cert-manager and the Prometheus Operator.
func installCRDs(t *testing.T) {
	run(t, "", "kubectl", "apply", "--server-side", "--filename", os.Getenv("GITOPS")+"/crds,"+os.Getenv("FLUX")+"/crds")
	eventually(t, func() error {
		_, err := try("", "kubectl", "wait", "--for=condition=Established", "crds", "--all")
		return err
	})
}

// startController runs a command until the test ends. Its output joins the logs of the node.
func startController(t *testing.T, name string, command []string, environment ...string) {
	t.Helper()
	log, err := os.Create(filepath.Join(os.Getenv("WORK"), "logs", name+".log"))
	if err != nil {
		t.Fatal(err)
	}
	process := exec.CommandContext(t.Context(), command[0], command[1:]...)
	process.Env = append(os.Environ(), environment...)
	process.Stdout, process.Stderr = log, log
	if err := process.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _, _ = process.Wait(), log.Close() })
}
