package interop

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"orrery.invalid/tests/members"
)

// shape is a chain of certificates that a client shows, by their names, and whether Go takes it.
type shape struct {
	chain   []string
	isTaken bool
}

// What the table says of clients' certificates is what a running etcd does, and the server, on both ports.
func TestMembersTakeTheCertificatesThatGoTakes(t *testing.T) {
	t.Parallel()
	certificates, keys := readShapes(t, "certificates.pem"), readShapes(t, "keys.pem")
	for _, variable := range []string{"ETCD", "ORRERY_BIN"} {
		for trusted, rows := range clientShapes() {
			t.Run(variable+"/"+trusted, func(t *testing.T) {
				if os.Getenv(variable) == "" {
					t.Skip(variable + " names no server")
				}
				var bundle []byte
				for name := range strings.SplitSeq(trusted, ",") {
					block := &pem.Block{Type: "CERTIFICATE", Bytes: certificates[name]}
					bundle = append(bundle, pem.EncodeToMemory(block)...)
				}
				member, config := startTrusting(t, os.Getenv(variable), bundle)
				for _, row := range rows {
					shown := &tls.Certificate{PrivateKey: must(x509.ParsePKCS8PrivateKey(keys[row.chain[0]]))}
					for _, name := range row.chain {
						shown.Certificate = append(shown.Certificate, certificates[name])
					}
					for port, url := range map[string]string{"client": member.URL(), "peer": member.PeerURL()} {
						if err := visit(url, config, shown); (err == nil) != row.isTaken {
							t.Errorf("%v at the %s port: %v; taken by Go: %v", row.chain, port, err, row.isTaken)
						}
					}
				}
			})
		}
	}
}

// clientShapes are the rows that a Go client can show today, by the authorities that are trusted.
func clientShapes() map[string][]shape {
	rows := map[string][]shape{}
	for line := range strings.Lines(string(must(os.ReadFile(shapes + "shapes.txt")))) {
		fields := strings.Fields(line)
		if fields[2] == "client" && fields[3] == "2030" && fields[0] != "secp256k1" {
			rows[fields[1]] = append(rows[fields[1]], shape{strings.Split(fields[0], ","), fields[4] == "taken"})
		}
	}
	return rows
}

// startTrusting starts a member that trusts these authorities, and says how clients can trust it.
func startTrusting(t *testing.T, binary string, bundle []byte) (*members.Member, *tls.Config) {
	authority := must(members.NewAuthority(t.TempDir()))
	file := filepath.Join(t.TempDir(), "trusted.pem")
	check(t, os.WriteFile(file, bundle, 0o600))
	c := prepareCluster(t, binary, "https", 1)
	check(t, c.Start(append(authority.MemberFlags(must(authority.Issue("member"))),
		"--trusted-ca-file="+file, "--peer-trusted-ca-file="+file, "--peer-skip-client-san-verification",
		"--enable-grpc-gateway=false", "--heartbeat-interval=20", "--election-timeout=200")...))
	return c.Members[0], authority.Trusting()
}

// visit asks for a page, and shows the certificate whichever authorities the member names.
func visit(url string, config *tls.Config, shown *tls.Certificate) error {
	config = config.Clone()
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return shown, nil }
	transport := &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}
	answer, err := (&http.Client{Transport: transport, Timeout: patience}).Get(url + "/version")
	if err != nil {
		return err
	}
	return answer.Body.Close()
}
