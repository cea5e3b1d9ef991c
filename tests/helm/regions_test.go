package helm

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"os"
	"strings"
	"testing"

	"orrery.invalid/tests/members"
)

var regions = []string{"east", "west", "north"}

func regionDomain(region string) string {
	return fmt.Sprintf("%s-headless.%[1]s.svc.cluster.local", region)
}

// regionValues are the flags of one region's release. The first region has eastReplicas members, and the others one.
func regionValues(region string, eastReplicas int) []string {
	replicas := map[string]int{"east": eastReplicas, "west": 1, "north": 1}
	flags := []string{fmt.Sprintf("--set=fullnameOverride=%s,zones.region=%[1]s,tls.source=existing,replicas=%d", region, replicas[region])}
	for at, listed := range regions {
		entry := fmt.Sprintf("multiCluster.releases[%d]", at)
		flags = append(flags, fmt.Sprintf("--set=%s.name=%s,%[1]s.domain=%[3]s,%[1]s.replicas=%[4]d", entry, listed, regionDomain(listed), replicas[listed]))
	}
	return flags
}

// newRegions prepares a namespace for each region, with certificates from common CAs.
func newRegions(t *testing.T) (releases []*release) {
	clients, err := members.NewAuthority(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	peers, err := members.NewAuthorityOf(t.TempDir(), "ca", "peers", members.ECDSA)
	if err != nil {
		t.Fatal(err)
	}
	for _, region := range regions {
		r := newRelease(t, region)
		for kind, authority := range map[string]*members.Authority{"server": clients, "client": clients, "peer": peers} {
			secret := region + "-" + kind
			pair, err := authority.Sign(secret, &x509.Certificate{
				Subject: pkix.Name{CommonName: secret}, DNSNames: []string{"*." + regionDomain(region)},
				ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
			})
			if err != nil {
				t.Fatal(err)
			}
			r.kubectl("create", "secret", "generic", secret,
				"--from-file=tls.crt="+pair.Certificate, "--from-file=tls.key="+pair.Key, "--from-file=ca.crt="+authority.Bundle())
		}
		releases = append(releases, r)
	}
	return releases
}

// await repeats a command in the region's first pod until its output has count times the text.
func (r *release) await(command, text string, count int) {
	r.t.Helper()
	eventually(r.t, func() error {
		output, err := r.tryKubectl(append([]string{"exec", r.namespace + "-0", "--"}, strings.Fields(command)...)...)
		if err == nil && strings.Count(output, text) != count {
			err = fmt.Errorf("%s: expected %q %d times in:\n%s", command, text, count, output)
		}
		return err
	})
}

// The releases are in three namespaces of one Kubernetes cluster, and share nothing but DNS and the CAs.
func TestThreeReleasesFormOneCluster(t *testing.T) {
	releases := newRegions(t)
	for _, r := range releases {
		r.deploy(regionValues(r.namespace, 1)...)
	}
	east, west, north := releases[0], releases[1], releases[2]
	awaitVoters := func(count int) { north.await("etcdctl member list", ":2379, false", count) }
	awaitVoters(3)
	east.await("etcdctl put k/1 written", "OK", 1)

	t.Log("a region is lost with its volume, and returns")
	east.deploy(append(regionValues("east", 1), "--set=replicas=0")...)
	east.awaitNoPods()
	east.kubectl("delete", "pvc", "--all")
	west.await("etcdctl put k/2 written", "OK", 1)
	east.deploy(regionValues("east", 1)...)
	east.await("etcdctl get k/ --prefix", "written", 2)

	t.Log("a region grows, and a release with outdated values removes nobody")
	east.deploy(regionValues("east", 2)...)
	awaitVoters(4)
	west.deploy(append(regionValues("west", 1), "--wait", "--wait-for-jobs")...)
	awaitVoters(4)

	t.Log("it shrinks only after the removal")
	shrink := []string{"helm", "upgrade", name, os.Getenv("CHART"), "--namespace=east"}
	if _, err := try("", append(shrink, regionValues("east", 1)...)...); err == nil || !strings.Contains(err.Error(), "still has east-1") {
		t.Fatalf("expected a rejection, got %v", err)
	}
	west.await("orrery members set east-0,west-0,north-0", "Wanted", 1)
	east.deploy(regionValues("east", 1)...)
	awaitVoters(3)
	north.await("etcdctl get k/ --prefix", "written", 2)
}

func TestInvalidRegionValuesAreRejected(t *testing.T) {
	for values, cause := range map[string]string{
		"replicas=3":                               "replicas must be 1",
		"fullnameOverride=south":                   "must list this release",
		"multiCluster.releases[1].name=east":       "lists east twice",
		"zones.region=":                            "needs zones.region",
		"tls.source=generated":                     "common CAs",
		"backup.url=s3://bucket":                   "the same key",
		"backup.url=file:///b,backup.keySecret=k":  "the same object store",
		"multiCluster.releases[1].domain=10.0.0.1": "domain",
		"multiCluster.serviceAnnotations.ttl=60":   "serviceAnnotations",
	} {
		if _, err := render(append(regionValues("east", 1), "--set="+values)...); err == nil || !strings.Contains(err.Error(), cause) {
			t.Errorf("%s: expected an error about %q, got %v", values, cause, err)
		}
	}
}
