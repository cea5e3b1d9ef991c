package helm

import (
	"crypto/tls"
	"errors"
	"os"
	"slices"
	"testing"
)

func TestRollbackAndFailedShrink(t *testing.T) {
	r := newRelease(t, "rollback")
	r.scale(1)
	w := r.startWriter(r.credentials("client"))
	w.step("scale to 3", 3, func() { r.scale(3) })
	w.step("roll back to 1", 1, func() { r.helm("rollback", "--wait") })
	w.step("roll back to 3", 3, func() { r.helm("rollback", "--wait") })

	r.scale(0)
	r.awaitNoPods()
	// One of three voters has no quorum, so it could never remove the others.
	r.expectRejection("start it with replicas=3 first", "upgrade", os.Getenv("CHART"), "--set=replicas=1")
	r.expectRejection("-shrink-", "upgrade", os.Getenv("CHART"), "--set=replicas=1,setup.enabled=false")
	w.step("start again", 3, func() { r.scale(3) })
}

func TestCertificateRenewal(t *testing.T) {
	r := newRelease(t, "renewal")
	r.scale(1)
	client, old, pods := r.credentials("client"), r.credentials("server"), r.pods("status.containerStatuses[0].containerID")
	r.kubectl("delete", "secret", name+"-client", name+"-peer")
	r.deploy("--wait", "--set=replicas=1,tls.extraNames={store.example}")
	r.helm("test")
	client.ServerName = "store.example"
	eventually(t, func() error {
		connection, err := tls.Dial("tcp", r.service(), client)
		if err != nil {
			return err
		}
		defer connection.Close()
		if connection.ConnectionState().PeerCertificates[0].Equal(old.Certificates[0].Leaf) {
			return errors.New("the member presents the old certificate")
		}
		return nil
	})
	if !slices.Equal(pods, r.pods("status.containerStatuses[0].containerID")) {
		t.Fatal("the member was restarted")
	}
}
