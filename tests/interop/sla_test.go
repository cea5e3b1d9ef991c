package interop

import (
	"encoding/json"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

func TestSLAMeasuresAnyClusterUnderItsOwnPrefix(t *testing.T) {
	onEach(t, func(t *testing.T, binary string) {
		c := startClusterOf(t, binary, 3, "--bcrypt-cost=4")
		at, down := c.Endpoints(), (c.leader()+1)%3
		for _, line := range []string{
			"put probes/kept 1", "user add root:r", "user grant-role root root", "user add prober:p", "role add probers",
			"role grant-permission probers readwrite probes/ --prefix", "user grant-role prober probers", "auth enable",
		} {
			etcdctl(t, at, "", strings.Fields(line)...)
		}
		c.Members[down].Kill()
		up := []string{at[(down+1)%3], at[(down+2)%3]}
		sla := func(flags ...string) *exec.Cmd {
			common := []string{"sla", "--for=2s", "-w=json", "--user=prober:p", "--report", filepath.Join(t.TempDir(), "report"),
				"--region=up=" + strings.Join(up, ","), "--region=down=" + at[down]}
			return exec.CommandContext(t.Context(), orrery(t), append(common, flags...)...)
		}
		if output, err := sla().CombinedOutput(); err == nil || !strings.Contains(string(output), "permission denied") {
			t.Fatalf("outside the user's prefix: %v: %s", err, output)
		}

		var report struct {
			Run  struct{ Server string }
			Rows []struct {
				Region         string
				SuccessPercent float64
			}
		}
		check(t, json.Unmarshal(must(sla("--prefix=probes/").Output()), &report))
		expect(t, "is etcd", strings.HasPrefix(report.Run.Server, "etcd"), binary == etcd(t))
		shares := map[string]float64{}
		for _, row := range report.Rows {
			if lowest, found := shares[row.Region]; row.Region != "" && (!found || row.SuccessPercent < lowest) {
				shares[row.Region] = row.SuccessPercent
			}
		}
		expect(t, "successful requests", fmt.Sprint(shares), "map[down:0 up:100]")
		expect(t, "keys", strings.TrimSpace(etcdctl(t, up, "", "get", "", "--prefix", "--keys-only", "--user=root:r")), "probes/kept")
	})
}
