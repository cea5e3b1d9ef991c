package interop

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

func slaCommand(t *testing.T, flags ...string) *exec.Cmd {
	return exec.CommandContext(t.Context(), orrery(t), append([]string{"sla", "--report", filepath.Join(t.TempDir(), "report")}, flags...)...)
}

func TestSLAMeasuresAnyClusterUnderItsOwnPrefix(t *testing.T) {
	onEach(t, func(t *testing.T, binary string) {
		c := startClusterOf(t, binary, 3, "--bcrypt-cost=4", steady)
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
			return slaCommand(t, append(flags, "--for=2s", "-w=json", "--user=prober:p",
				"--region=up="+strings.Join(up, ","), "--region=down="+at[down])...)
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

func TestSLARejectsEndpointsOfTwoClusters(t *testing.T) {
	first, second := startCluster(t, 1).Endpoints(), startCluster(t, 1).Endpoints()
	output, err := slaCommand(t, "--for=1s", "--endpoints="+first[0]+","+second[0]).CombinedOutput()
	if err == nil || !strings.Contains(string(output), "belong to different clusters") {
		t.Fatalf("%v: %s", err, output)
	}
	for _, at := range [][]string{first, second} {
		expect(t, "revision", must(newClient(t, at...).Get(deadline(t), "a")).Header.Revision, int64(1))
	}
}

// Without a quorum, only a weaker read succeeds. It would also report the last writes as found.
func TestSLAReadsStronglyDespiteAWeakerDefaultAndCanBeInterrupted(t *testing.T) {
	c := startCluster(t, 3, "--default-consistency=prefix")
	sla := slaCommand(t, "--for=1h", "--levels=strong,strong", "--endpoints="+c.Endpoints()[0])
	var report strings.Builder
	sla.Stdout = &report
	messages := bufio.NewReader(must(sla.StderrPipe()))
	check(t, sla.Start())
	expect(t, "first message", must(messages.ReadString('\n')), "probing for 3600s\n")
	client := newClient(t, c.Endpoints()[0])
	eventually(t, "a write", func() bool { return must(client.Get(deadline(t), "a")).Header.Revision > 1 })
	c.Members[1].Kill()
	c.Members[2].Kill()
	check(t, sla.Process.Signal(os.Interrupt))
	if line := must(messages.ReadString('\n')); !strings.Contains(line, "Ctrl-C skips that") {
		t.Fatal(line)
	}
	check(t, sla.Process.Signal(os.Interrupt))
	must(io.ReadAll(messages))
	expect(t, "exit", fmt.Sprint(sla.Wait()), "exit status 1")
	// One row for the endpoint, and one for all.
	expect(t, "rows", strings.Count(report.String(), " strong read "), 2)
	expect(t, "all keys were read", strings.Contains(report.String(), "(keys not read: 0)"), false)
}
