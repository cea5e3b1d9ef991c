package interop

import (
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

const (
	trustDomain = "spiffe://example.org"
	storeID     = trustDomain + "/ns/store"
	adminID     = trustDomain + "/ns/apps/sa/admin"
	shopID      = trustDomain + "/ns/apps/sa/shop"
)

// spiffeCluster has one CA, and certificates in which only the URI names the holder.
type spiffeCluster struct {
	*cluster
	ca *members.Authority
}

func prepareSPIFFE(t *testing.T, size int) spiffeCluster {
	s := spiffeCluster{prepareCluster(t, orrery(t), "https", size), newAuthority(t)}
	for _, m := range s.Members {
		s.configure(m, s.issue(m.Name, x509.Certificate{}, storeID+"/"+m.Name))
	}
	s.TLS = s.config(s.issue("admin", x509.Certificate{}, adminID))
	return s
}

// configure gives a member its peer certificate. That of the client port has an address too, for etcdctl.
func (s spiffeCluster) configure(m *members.Member, peer members.Pair) {
	server := s.issue("server", x509.Certificate{IPAddresses: []net.IP{net.ParseIP(members.Loopback)}}, storeID)
	m.Arguments = append(m.Arguments, s.ca.MemberFlags(server)...)
	m.Set("--peer-cert-file", peer.Certificate)
	m.Set("--peer-key-file", peer.Key)
	m.Set("--peer-cert-allowed-uri", storeID)
	m.Set("--client-cert-identity", "uri")
}

func (s spiffeCluster) issue(file string, content x509.Certificate, uris ...string) members.Pair {
	for _, uri := range uris {
		content.URIs = append(content.URIs, must(url.Parse(uri)))
	}
	content.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
	return must(s.ca.Sign(file, &content))
}

// svidFiles loads its files for each handshake, as a workload with a SPIFFE sidecar does.
type svidFiles members.Pair

func (f svidFiles) GetX509SVID() (*x509svid.SVID, error) {
	pair, err := tls.LoadX509KeyPair(f.Certificate, f.Key)
	if err != nil {
		return nil, err
	}
	// go-spiffe reads only this encoding of a key.
	return x509svid.ParseRaw(pair.Certificate[0], must(x509.MarshalPKCS8PrivateKey(pair.PrivateKey)))
}

// config has go-spiffe present an SVID, and verify the member by its SPIFFE ID alone.
func (s spiffeCluster) config(svid members.Pair) *tls.Config {
	must(svidFiles(svid).GetX509SVID())
	bundle := must(x509bundle.Load(spiffeid.RequireTrustDomainFromString(trustDomain), s.ca.Bundle()))
	return tlsconfig.MTLSClientConfig(svidFiles(svid), bundle, tlsconfig.AuthorizeID(spiffeid.RequireFromString(storeID)))
}

func (s spiffeCluster) client(config *tls.Config) *clientv3.Client {
	return newClientWith(s.t, clientv3.Config{Endpoints: s.Endpoints(), TLS: config})
}

func (s spiffeCluster) flags(pair members.Pair) []string {
	return []string{"--cacert=" + s.ca.Bundle(), "--cert=" + pair.Certificate, "--key=" + pair.Key}
}

// accepts returns whether the first member responds to a client with this certificate.
func (s spiffeCluster) accepts(pair members.Pair) bool {
	conn, err := tls.Dial("tcp", s.Members[0].Client.Address(), must(s.ca.ClientTLS(pair)))
	if err != nil {
		return false
	}
	defer conn.Close()
	// The read reports a rejection.
	_, _ = fmt.Fprint(conn, "GET /version HTTP/1.0\r\n\r\n")
	_, err = conn.Read(make([]byte, 1))
	return err == nil
}

func (s spiffeCluster) enableAuth() {
	for _, line := range []string{
		"role add root", "user add root --no-password", "user grant-role root root",
		"user add " + adminID + " --no-password", "user grant-role " + adminID + " root",
		"role add shop", "role grant-permission shop --prefix readwrite shop/",
		"user add " + shopID + " --no-password", "user grant-role " + shopID + " shop", "auth enable",
	} {
		etcdctl(s.t, s.Endpoints(), "", append(s.flags(s.ca.Pair("admin")), strings.Fields(line)...)...)
	}
}

func TestURIsNameUsersAndTenants(t *testing.T) {
	t.Parallel()
	s, ctx := prepareSPIFFE(t, 3), deadline(t)
	check(t, s.Start("--identity-consistency="+shopID+"=eventual"))
	s.enableAuth()
	// The common name must not count.
	shop := s.client(s.config(s.issue("shop", x509.Certificate{Subject: pkix.Name{CommonName: "root"}}, shopID)))
	must(shop.Put(ctx, "shop/a", "1"))
	_, err := shop.Put(ctx, "bank/a", "1")
	expect(t, "a write outside its role", err, error(rpctypes.ErrPermissionDenied))

	tool := s.Tool(s.flags(s.ca.Pair("admin"))...)
	must(tool.Throughput("set -n shop --certificates " + shopID + " --throughput 400"))
	eventually(t, "a put that is charged to the tenant", func() bool {
		must(shop.Put(ctx, "shop/a", "2"))
		var usage struct {
			Tenants []struct {
				Name    string
				Minutes []struct{ Requests int }
			}
		}
		check(t, tool.ThroughputAs(&usage, "show"))
		for _, tenant := range usage.Tenants {
			if tenant.Name == "EtcdDB/shop" && len(tenant.Minutes) > 0 && tenant.Minutes[0].Requests > 0 {
				return true
			}
		}
		return false
	})

	// Only the eventual reads of this identity work without a quorum.
	alone := newClientWith(t, clientv3.Config{Endpoints: s.Endpoints()[:1], TLS: s.config(s.ca.Pair("shop"))})
	must(alone.Put(ctx, "shop/a", "3"))
	s.Members[1].Kill()
	s.Members[2].Kill()
	expect(t, "an eventual read", string(must(alone.Get(ctx, "shop/a")).Kvs[0].Value), "3")
}

func TestCommonNameAndURIDoNotReplaceEachOther(t *testing.T) {
	t.Parallel()
	s := prepareSPIFFE(t, 1)
	check(t, s.Start())
	s.enableAuth()
	root := x509.Certificate{Subject: pkix.Name{CommonName: "root"}}
	expect(t, "one URI", s.accepts(s.issue("a", root, shopID)), true)
	expect(t, "no URI", s.accepts(s.issue("a", root)), false)
	expect(t, "two URIs", s.accepts(s.issue("a", root, shopID, adminID)), false)
	eventually(t, "the reason in the log", func() bool {
		return s.Members[0].Logged("expected exactly one URI SAN, found 2") > 0
	})

	s.Members[0].Kill()
	s.Members[0].Set("--client-cert-identity", "cn")
	s.restart(0)
	_, err := s.client(s.TLS).Put(deadline(t), "a", "1")
	expect(t, "a URI without a common name", err, error(rpctypes.ErrPermissionDenied))
}

func TestAllowedURIsMatchWholeSegments(t *testing.T) {
	t.Parallel()
	s := prepareSPIFFE(t, 1)
	check(t, s.Start("--client-cert-allowed-uri=spiffe://other.org,"+trustDomain+"/ns/apps"))
	for uri, allowed := range map[string]bool{
		shopID: true, trustDomain + "/ns/apps": true, "spiffe://other.org/a": true,
		trustDomain + "/ns/apps2": false, trustDomain + "/ns/apps/../store": false, "spiffe://other.org.uk/a": false,
	} {
		expect(t, uri, s.accepts(s.issue("a", x509.Certificate{}, uri)), allowed)
	}
}

func TestPeerURIDecidesWhoMayJoin(t *testing.T) {
	t.Parallel()
	s := prepareSPIFFE(t, 1)
	check(t, s.StartHealing())
	m := must(members.NewMember(orrery(t), t.TempDir(), "https", "new"))
	s.configure(m, s.issue("new", x509.Certificate{}, shopID))
	m.Arguments = append(m.Arguments, s.JoinFlag())
	admin := s.client(s.TLS)
	s.Members = append(s.Members, m)
	check(t, m.Start())
	eventually(t, "a rejection", func() bool { return s.Members[0].Logged(shopID+`\" is not allowed`) > 0 })
	expect(t, "members", len(must(admin.MemberList(deadline(t))).Members), 1)

	s.issue("new", x509.Certificate{}, storeID+"/new")
	check(t, m.Ready())
	expect(t, "members", len(must(admin.MemberList(deadline(t))).Members), 2)
}

// reports waits until a member's metrics have this line.
func (s spiffeCluster) reports(m *members.Member, line string) {
	s.t.Helper()
	client := http.Client{Transport: &http.Transport{TLSClientConfig: s.TLS, DisableKeepAlives: true}}
	eventually(s.t, m.Name+" reports "+line, func() bool {
		response := must(client.Get(m.URL() + "/metrics"))
		defer response.Body.Close()
		return strings.Contains(string(must(io.ReadAll(response.Body))), "\n"+line+"\n")
	})
}

// watchPastExpiry returns a watch of the key "a", once the certificate of its connection has expired.
func watchPastExpiry(t *testing.T, flags ...string) (spiffeCluster, clientv3.WatchChan) {
	s := prepareSPIFFE(t, 1)
	check(t, s.Start(flags...))
	end := time.Now().Add(10 * time.Second)
	events := s.client(s.config(s.issue("shop", x509.Certificate{NotAfter: end}, shopID))).Watch(deadline(t), "a", clientv3.WithCreatedNotify())
	expect(t, "the watch is created", (<-events).Created, true)
	time.Sleep(time.Until(end.Add(2 * time.Second)))
	return s, events
}

func TestConnectionOutlivesItsCertificateByDefault(t *testing.T) {
	t.Parallel()
	s, events := watchPastExpiry(t)
	must(s.client(s.TLS).Put(deadline(t), "a", "1"))
	expect(t, "events", len((<-events).Events), 1)
}

func TestConnectionEndsWithItsCertificate(t *testing.T) {
	t.Parallel()
	s, events := watchPastExpiry(t, "--close-on-cert-expiry")
	logs(t, s.Members[0], "certificate has expired")
	const noWatch = "etcd_debugging_mvcc_watch_stream_total 0"
	s.reports(s.Members[0], noWatch)
	must(s.client(s.TLS).Put(deadline(t), "a", "1"))
	s.reports(s.Members[0], noWatch)
	expect(t, "responses before the renewal", len(events), 0)
	// With a new certificate, the client resumes its watch.
	s.issue("shop", x509.Certificate{}, shopID)
	expect(t, "events after the renewal", len((<-events).Events), 1)
}

func TestPeerIsCutOffUnlessItsCertificateIsRenewed(t *testing.T) {
	t.Parallel()
	s, ctx := prepareSPIFFE(t, 3), deadline(t)
	end := time.Now().Add(20 * time.Second)
	renew := func(at int, notAfter time.Time) {
		s.issue(s.Members[at].Name, x509.Certificate{NotAfter: notAfter}, storeID+"/"+s.Members[at].Name)
	}
	for at := range s.Members {
		renew(at, end)
	}
	check(t, s.Start("--close-on-cert-expiry"))
	renew(0, time.Time{})
	renew(1, time.Time{})
	at := func(member int) *clientv3.Client {
		return newClientWith(t, clientv3.Config{Endpoints: s.Endpoints()[member : member+1], TLS: s.TLS})
	}
	first, last := at(0), at(2)
	put := func(value string) bool {
		_, err := first.Put(ctx, "a", value)
		return err == nil
	}
	isCurrent := func() bool {
		return string(must(last.Get(ctx, "a", clientv3.WithSerializable())).Kvs[0].Value) == "after"
	}
	eventually(t, "a write before the expiry", func() bool { return put("before") })
	must(last.Get(ctx, "a"))
	time.Sleep(time.Until(end.Add(2 * time.Second)))
	// A member that has lost its leader receives no entries.
	const noLeader = "etcd_server_has_leader 0"
	s.reports(s.Members[2], noLeader)
	eventually(t, "a write after the expiry", func() bool { return put("after") })
	s.reports(s.Members[2], noLeader)
	expect(t, "the expired member has the write", isCurrent(), false)
	renew(2, time.Time{})
	eventually(t, "the renewed member catches up", isCurrent)
}
