package helm

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

func render(flags ...string) (string, error) {
	return try("", append([]string{"helm", "template", name, os.Getenv("CHART")}, flags...)...)
}

func TestInvalidValuesAreRejected(t *testing.T) {
	run(t, "", "helm", "lint", "--strict", os.Getenv("CHART"))
	for values, cause := range map[string]string{
		"replicas=-1":            "replicas",
		"replica=3":              "replica",
		"tls.source=vault":       "source",
		"tls.issuerRef.name=a":   "tls.source=cert-manager",
		"restoreFrom.url=s3://a": "needs keySecret",
		"restoreFrom.url=s3://a/,restoreFrom.keySecret=k,backup.url=s3://a": "would write to it",
		"restore=latest": "restore needs backup.url",
		"backup.url=s3://bucket,backup.existingClaim=claim": "mutually exclusive",
	} {
		if _, err := render("--set=" + values); err == nil || !strings.Contains(strings.SplitN(err.Error(), "\n", 2)[1], cause) {
			t.Errorf("%s: expected an error about %q, got %v", values, cause, err)
		}
	}
}

// Helm deletes the default of a key that a values file leaves empty.
func TestEmptyValueIsRejectedOrRendersTheDefault(t *testing.T) {
	text, err := os.ReadFile(os.Getenv("CHART") + "/values.yaml")
	if err != nil {
		t.Fatal(err)
	}
	const features = "--set=monitoring.enabled=true,backup.url=s3://b,encryption.enabled=true,audit.enabled=true,zones.region=r"
	for _, flags := range [][]string{nil, {features}} {
		expected, err := render(flags...)
		if err != nil {
			t.Fatal(err)
		}
		var parent string
		for _, match := range regexp.MustCompile(`(?m)^(  )?(\w+):`).FindAllStringSubmatch(string(text), -1) {
			key, path := match[2], parent+"."+match[2]
			if match[1] == "" {
				parent, path = key, key
			}
			// Null is how fields of Kubernetes' own types are removed.
			isPassedOn := path != parent && (parent == "resources" || parent == "podSecurityContext")
			if isPassedOn || flags != nil && strings.Contains(features, path) {
				continue
			}
			manifests, err := render(append(flags, "--set="+path+"=null")...)
			if err != nil && !regexp.MustCompile(`schema(?s:.*)`+key).MatchString(err.Error()) || err == nil && manifests != expected {
				t.Errorf("%s is neither rejected by the schema nor ignored: %v", path, err)
			}
		}
	}
}

func TestTextStaysText(t *testing.T) {
	values := "fullnameOverride=true,tls.serverSecret=12345,tls.peerSecret=null,tls.clientSecret=no,auth.rootPasswordSecret=12345," +
		"encryption.keySecret=12345,backup.keySecret=12345,backup.otherKeySecrets={true},backup.credentialsSecret=12345," +
		"backup.existingClaim=12345,restoreFrom.existingClaim=true,restoreFrom.keySecret=no,persistence.storageClass=12345," +
		"tls.source=cert-manager,audit.reads={$(A)$$}"
	manifests := run(t, "", "helm", "template", "12345", os.Getenv("CHART"), "--namespace=12345", "--set-string="+values,
		"--set=encryption.enabled=true,audit.enabled=true,monitoring.enabled=true,monitoring.dashboard=true")
	unquoted := regexp.MustCompile(`(?i)(name|namespace|instance|cluster)"?: ?(12345|true|null|no)([,}]|\n)`)
	if found := unquoted.FindAllString(manifests, -1); found != nil {
		t.Errorf("these names are not strings: %q", found)
	}
	if !strings.Contains(manifests, "--reads=$$(A)$$$$") {
		t.Error("Kubernetes would expand the audited prefix")
	}
}

// The API server validates the resources, but neither cert-manager nor the Prometheus Operator runs.
func TestOptionalResourcesMatchTheirCRDs(t *testing.T) {
	installCRDs(t)
	const issuer = "tls.issuerRef.name=a,tls.issuerRef.kind=ClusterIssuer"
	for values, issuers := range map[string]int{
		"tls.extraNames={a.example},tls.extraIPs={::1}": 3, issuer: 2, issuer + ",tls.peerIssuerRef.name=b": 0,
	} {
		manifests, err := render("--skip-tests", "--set=tls.source=cert-manager,monitoring.enabled=true,"+values)
		if err != nil {
			t.Fatal(err)
		}
		command := []string{"kubectl", "apply", "--dry-run=server", "--validate=strict", "--filename=-"}
		if created := run(t, manifests, command...); strings.Count(created, "issuer.cert-manager.io") != issuers {
			t.Errorf("%s: expected %d issuers in:\n%s", values, issuers, created)
		}
		if _, err := try(strings.ReplaceAll(manifests, "dnsNames:", "dnsName:"), command...); err == nil {
			t.Error("the API server accepts an unknown field")
		}
	}
}

func TestOptionalResourcesRender(t *testing.T) {
	manifests, err := render("--set=tls.source=cert-manager,monitoring.enabled=true,monitoring.dashboard=true")
	if err != nil {
		t.Fatal(err)
	}
	for text, count := range map[string]int{
		"kind: Certificate\n": 5, "kind: PodMonitor\n": 1, "kind: PrometheusRule\n": 1, "  orrery.json:": 1,
		"kind: Secret\n": 0, "(etcd|orrery).*\"": 0,
	} {
		if found := strings.Count(manifests, text); found != count {
			t.Errorf("%q occurs %d times instead of %d", text, found, count)
		}
	}
	if !strings.Contains(manifests, `job="orrery/default/orrery"`) {
		t.Error("the alerts do not select the release's members")
	}
}

// These nodes have no kubelet: the scheduler assigns the pods, but they never start.
func TestMembersAreSpreadOverZones(t *testing.T) {
	r := newRelease(t, "zones")
	for i, zone := range strings.Split("a a a a a a b c", " ") {
		node := fmt.Sprintf("%s-%d", zone, i)
		r.apply(`{apiVersion: v1, kind: Node, metadata: {name: %s, labels: {simulated: "yes",
			kubernetes.io/hostname: %[1]s, topology.kubernetes.io/zone: %s}},
			status: {capacity: {cpu: 8, memory: 32Gi, pods: 10}}}`, node, zone)
	}
	t.Cleanup(func() { r.kubectl("delete", "nodes", "--selector=simulated") })
	// These nodes have no kubelet that could run the setup job.
	r.deploy("--no-hooks", `--set-json={"nodeSelector": {"simulated": "yes"}, "tolerations": [{"operator": "Exists"}]}`)
	eventually(t, func() error {
		var zones []string
		for _, node := range r.pods("spec.nodeName") {
			zones = append(zones, node[:1])
		}
		if slices.Sort(zones); fmt.Sprint(zones) != "[a b c]" {
			return fmt.Errorf("the members are in the zones %v", zones)
		}
		return nil
	})
}

// The flags that section 2 of the CIS Kubernetes Benchmark requires, in the form that kube-bench reads.
func TestDefaultsMeetTheCISBenchmark(t *testing.T) {
	manifests, err := render()
	if err != nil {
		t.Fatal(err)
	}
	for _, flag := range []string{"etcd\n", "--cert-file=", "--key-file=", "--client-cert-auth=true", "--peer-cert-file=",
		"--peer-key-file=", "--peer-client-cert-auth=true", "--trusted-ca-file="} {
		if !strings.Contains(manifests, "- "+flag) {
			t.Errorf("the command lacks %q", flag)
		}
	}
	if strings.Contains(manifests, "auto-tls") {
		t.Error("the members use self-signed certificates")
	}
}
