package interop

import (
	"bytes"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"
)

// What the server's own tests go by, too: see the README there.
const shapes = "../fixtures/certificates/"

// TestShapes holds the recorded answers against what Go makes of the certificates now. ANSWER=1 records them anew.
func TestShapes(t *testing.T) {
	certificates := readShapes(t, "certificates.pem")
	table, err := os.ReadFile(shapes + "shapes.txt")
	if err != nil {
		t.Fatal(err)
	}
	var answered strings.Builder
	for _, line := range strings.Split(strings.TrimSpace(string(table)), "\n") {
		fields := strings.Fields(line)
		year, err := strconv.Atoi(fields[3])
		if err != nil {
			t.Fatal(err)
		}
		answer := judge(certificates, fields[0], fields[1], fields[2], year)
		fmt.Fprintf(&answered, "%-34s %-16s %-18s %s  %s\n", fields[0], fields[1], fields[2], fields[3], answer)
	}
	if os.Getenv("ANSWER") != "" {
		if err := os.WriteFile(shapes+"shapes.txt", []byte(answered.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if answered.String() != string(table) {
		t.Errorf("Go answers otherwise now; see the difference after ANSWER=1")
	}
}

// readShapes gives the certificates or keys of a file in DER by their names, which stand above them.
func readShapes(t *testing.T, file string) map[string][]byte {
	t.Helper()
	text, err := os.ReadFile(shapes + file)
	if err != nil {
		t.Fatal(err)
	}
	certificates := map[string][]byte{}
	for _, section := range bytes.Split(text, []byte("# "))[1:] {
		name, body, _ := bytes.Cut(section, []byte("\n"))
		block, _ := pem.Decode(body)
		certificates[string(name)] = block.Bytes
	}
	return certificates
}

// judge does as crypto/tls does with what a client or a server shows, and says `taken` or why not.
func judge(certificates map[string][]byte, shown, trusted, asked string, year int) string {
	options := x509.VerifyOptions{
		Roots:         x509.NewCertPool(),
		Intermediates: x509.NewCertPool(),
		CurrentTime:   time.Date(year, 1, 1, 0, 0, 0, 0, time.UTC),
	}
	if asked == "client" {
		options.KeyUsages = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	} else {
		options.DNSName = asked
	}
	for _, name := range strings.Split(trusted, ",") {
		certificate, err := x509.ParseCertificate(certificates[name])
		if err != nil {
			return err.Error()
		}
		options.Roots.AddCert(certificate)
	}
	var leaf *x509.Certificate
	for _, name := range strings.Split(shown, ",") {
		certificate, err := x509.ParseCertificate(certificates[name])
		if err != nil {
			return err.Error()
		}
		if leaf == nil {
			leaf = certificate
		} else {
			options.Intermediates.AddCert(certificate)
		}
	}
	if _, err := leaf.Verify(options); err != nil {
		return err.Error()
	}
	return "taken"
}
