package interop

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"orrery.invalid/tests/members"
)

// runTool returns what a command line writes to standard output and standard error.
func runTool(t *testing.T, line, input string, variables ...string) (string, string) {
	var output, errors strings.Builder
	command := exec.CommandContext(deadline(t), orrery(t), strings.Fields(line)...)
	command.Stdin, command.Stdout, command.Stderr = strings.NewReader(input), &output, &errors
	command.Dir, command.Env = t.TempDir(), append(variables, "ETCDCTL_DIAL_TIMEOUT="+patience.String())
	err := command.Run()
	expect(t, line+": the exit status agrees with "+errors.String(), err != nil, strings.Contains(errors.String(), "Error: "))
	return output.String(), errors.String()
}

func TestEveryCommandThatReportsPrintsOneJSONValue(t *testing.T) {
	t.Parallel()
	key, target := filepath.Join(t.TempDir(), "key"), "file://"+t.TempDir()
	check(t, os.WriteFile(key, []byte(strings.Repeat("ab", 32)), 0o600))
	w := startWatcher(t, 1, "--backup-to="+target, "--backup-key-file="+key, "--region=eastus")
	variables := []string{"ETCDCTL_ENDPOINTS= " + w.Endpoints()[0] + ", ", "ETCD_BACKUP_TO=" + target, "ETCD_BACKUP_KEY_FILE=" + key}
	etcdctl(t, w.Endpoints(), "", "put", "a", "old")
	etcdctl(t, w.Endpoints(), "", "put", "a", "new")
	eventually(t, "the backup", func() bool {
		listed, _ := runTool(t, "backup list", "", variables...)
		return strings.Contains(listed, " to 3")
	})
	for _, it := range [][2]string{
		{"version", `"etcdVersion"`}, {"migrate list", "["}, {"region list", "eastus"}, {"upgrade check", `"ready":true`},
		{"rate-limit set -f - --limit z --max-bytes 2GiB --observe false", `"bytes":2147483648`},
		{"backup list", `"revision":3`}, {"backup status", `"errors":[]`}, {"backup verify", `"verified":true`},
		{"backup restore --data-dir d", `"dataDir":"d"`}, {"backup restore --dry-run", `"dryRun":true`},
		{"history a --since 1d", `"version":1`}, {"history b", `"versions":[]`}, {"diff --from 2 --prefix a", `"change":"changed"`},
		{"undo --to 2 --prefix a", `"action":"revert"`}, {"undo --to 2 --prefix a -y", `"done":1`},
	} {
		var value any
		output, errors := runTool(t, it[0]+" -w json", "{}", variables...)
		if err := json.Unmarshal([]byte(output), &value); err != nil {
			t.Fatalf("%s: %v\n%s%s", it[0], err, output, errors)
		}
		contains(t, string(must(json.Marshal(value))), it[1])
	}
}

func TestPasswordsAreReadFromFilesAndInputAndNeverShown(t *testing.T) {
	t.Parallel()
	const secret = "correct-horse"
	w := startWatcher(t, 1, "--bcrypt-cost=4", "--enable-pprof", "--log-level=debug", "--discovery-password", secret)
	for _, line := range []string{"user add root:" + secret, "user grant-role root root", "auth enable"} {
		etcdctl(t, w.Endpoints(), "", strings.Fields(line)...)
	}
	file, show := filepath.Join(t.TempDir(), "password"), "rate-limit show --user root --endpoints "+w.Endpoints()[0]
	check(t, os.WriteFile(file, []byte("\ufeff"+secret+"\r\n"), 0o600))
	for line, input := range map[string]string{show: secret + "\n", show + " --password-file " + file: ""} {
		output, errors := runTool(t, line, input)
		contains(t, output+errors, "There are no budgets")
	}
	port := must(members.Reserve())
	defer port.Close()
	shown := page(t, w.Endpoints()[0]+"/debug/vars") + page(t, w.Endpoints()[0]+"/debug/pprof/cmdline") + finalLog(w.Members[0])
	for _, line := range []string{"help undo", "migrate connect --help", "snapshot save -h", "backup list", "history a", "history a --pasword=" + secret,
		"migrate list", "region list", "rate-limit show", "upgrade check", "backup status", "snapshot save f",
		"snapshot save f --endpoints " + port.Address() + ",http://a:" + secret + "@" + port.Address()} {
		output, errors := runTool(t, line, "", "ETCDCTL_USER=root:"+secret, "ORRERY_SOURCE_PASSWORD="+secret,
			"ETCD_BACKUP_TO=s3://id:"+secret+"@bucket", "ETCDCTL_ENDPOINTS=http://a:"+secret+"@"+port.Address())
		shown += output + errors
	}
	contains(t, shown, "Usage: orrery migrate connect", "s3://xxxxx@bucket", "xxxxx@"+port.Address(), `did you mean "--password"?`)
	for line := range strings.Lines(shown) {
		expect(t, line, strings.Contains(line, secret), false)
	}
}

func TestAnUnknownServerCertificateIsAcceptedOnlyOnRequest(t *testing.T) {
	t.Parallel()
	s := startSecure(t, orrery(t), "--bcrypt-cost=4")
	root := must(s.authority.Issue("root"))
	show := "rate-limit show --endpoints " + s.Endpoints()[0] + " --cert " + root.Certificate + " --key " + root.Key
	for _, it := range [][3]string{
		{"", "", "UnknownIssuer"}, {" --insecure-skip-tls-verify=false", "true", "UnknownIssuer"},
		{" --insecure-skip-tls-verify", "", "no budgets"}, {"", "true", "no budgets"},
	} {
		output, errors := runTool(t, show+it[0], "", "ETCDCTL_INSECURE_SKIP_TLS_VERIFY="+it[1])
		contains(t, output+errors, it[2])
	}
}

func TestThePageWarnsOfAFullPrefixAndFindsKeysThatAreNotText(t *testing.T) {
	t.Parallel()
	w := startWatcher(t, 1, "--enable-ui")
	w.set("-n shop --prefixes shop/ --limit shop/ --max-keys 1")
	must(newClient(t, w.Endpoints()...).Put(deadline(t), "shop/\xff", "v"))
	contains(t, page(t, w.Endpoints()[0]+"/ui"), "Needs attention", "shop/ are at 100 % of their limit", "EtcdDB/shop")
	contains(t, page(t, w.Endpoints()[0]+"/ui/history?key=shop%2F%FF"), ": created")
}
