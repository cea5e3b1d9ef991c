package members

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"time"
)

// How long certificates are good for: longer than anything here runs.
const validity = 7 * 24 * time.Hour

// Authority signs certificates, and keeps all files in one directory.
type Authority struct {
	home        string
	newKey      KeyKind
	certificate *x509.Certificate
	key         crypto.Signer
}

// KeyKind makes keys.
type KeyKind func() (crypto.Signer, error)

// RSA makes keys as kubeadm long did.
func RSA() (crypto.Signer, error) { return rsa.GenerateKey(rand.Reader, 2048) }

// ECDSA makes short keys.
func ECDSA() (crypto.Signer, error) { return ecdsa.GenerateKey(elliptic.P256(), rand.Reader) }

// Pair is the files of a certificate and of its key.
type Pair struct{ Certificate, Key string }

// NewAuthority makes a directory for its files, of which its own are ca.crt and ca.key.
func NewAuthority(home string) (*Authority, error) {
	return NewAuthorityOf(home, "ca", "authority", ECDSA)
}

// NewAuthorityOf is one with other keys, whose own files and whose name are called so.
func NewAuthorityOf(home, file, name string, newKey KeyKind) (*Authority, error) {
	a := &Authority{home: home, newKey: newKey}
	_, err := a.Sign(file, &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, DNSNames: []string{name}, IsCA: true,
		KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageKeyEncipherment | x509.KeyUsageDigitalSignature,
	})
	return a, err
}

// In is the same authority with its files elsewhere; those that it has made stay where they are.
func (a *Authority) In(home string) *Authority {
	elsewhere := *a
	elsewhere.home = home
	return &elsewhere
}

// Bundle is the file of the authority's own certificate.
func (a *Authority) Bundle() string { return a.Pair("ca").Certificate }

// Pair is where the certificate of that name is.
func (a *Authority) Pair(name string) Pair {
	return Pair{filepath.Join(a.home, name+".crt"), filepath.Join(a.home, name+".key")}
}

// Issue makes a certificate for whoever has this name, as a server on loopback and as a client of others. The
// groups are those that the name has in Kubernetes.
func (a *Authority) Issue(name string, groups ...string) (Pair, error) {
	return a.Sign(name, &x509.Certificate{
		Subject:     pkix.Name{CommonName: name, Organization: groups},
		IPAddresses: []net.IP{net.ParseIP(Loopback)},
		DNSNames:    []string{"localhost"},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	})
}

// Sign writes a certificate with this content, for a week unless it says otherwise, into files of that name.
// What is signed first becomes the authority.
func (a *Authority) Sign(file string, content *x509.Certificate) (Pair, error) {
	files := a.Pair(file)
	key, err := a.WriteKey(file)
	if err != nil {
		return files, err
	}
	if content.SerialNumber, err = rand.Int(rand.Reader, big.NewInt(1<<62)); err != nil {
		return files, err
	}
	content.NotBefore = time.Now().Add(-time.Hour)
	if content.NotAfter.IsZero() {
		content.NotAfter = time.Now().Add(validity)
	}
	content.BasicConstraintsValid = true
	if content.KeyUsage == 0 {
		content.KeyUsage = x509.KeyUsageKeyEncipherment | x509.KeyUsageDigitalSignature
	}
	parent, signer := a.certificate, a.key
	if parent == nil {
		parent, signer = content, key
	}
	signed, err := x509.CreateCertificate(rand.Reader, content, parent, key.Public(), signer)
	if err != nil {
		return files, err
	}
	if a.certificate == nil {
		a.key = key
		if a.certificate, err = x509.ParseCertificate(signed); err != nil {
			return files, err
		}
	}
	return files, writePEM(files.Certificate, "CERTIFICATE", signed)
}

// WriteKey makes a key alone, in the file that Pair names.
func (a *Authority) WriteKey(name string) (crypto.Signer, error) {
	key, err := a.newKey()
	if err != nil {
		return nil, err
	}
	kind, encoded, err := encode(key)
	if err != nil {
		return nil, err
	}
	return key, writePEM(a.Pair(name).Key, kind, encoded)
}

// encode gives a key the form that its kind has had longest, as kubeadm writes it.
func encode(key crypto.Signer) (string, []byte, error) {
	switch key := key.(type) {
	case *rsa.PrivateKey:
		return "RSA PRIVATE KEY", x509.MarshalPKCS1PrivateKey(key), nil
	case *ecdsa.PrivateKey:
		encoded, err := x509.MarshalECPrivateKey(key)
		return "EC PRIVATE KEY", encoded, err
	}
	return "", nil, fmt.Errorf("a key of an unknown kind: %T", key)
}

func writePEM(file, kind string, content []byte) error {
	if err := os.MkdirAll(filepath.Dir(file), 0o700); err != nil {
		return err
	}
	text := pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: content})
	return os.WriteFile(file, text, 0o600)
}

// MemberFlags have a member show a certificate to clients and other members, and want theirs.
func (a *Authority) MemberFlags(shown Pair) []string {
	return []string{
		"--cert-file=" + shown.Certificate, "--key-file=" + shown.Key,
		"--trusted-ca-file=" + a.Bundle(), "--client-cert-auth=true",
		"--peer-cert-file=" + shown.Certificate, "--peer-key-file=" + shown.Key,
		"--peer-trusted-ca-file=" + a.Bundle(), "--peer-client-cert-auth=true",
	}
}

// ClientTLS trusts the authority and shows a certificate.
func (a *Authority) ClientTLS(shown Pair) (*tls.Config, error) {
	certificate, err := tls.LoadX509KeyPair(shown.Certificate, shown.Key)
	config := a.Trusting()
	config.Certificates = []tls.Certificate{certificate}
	return config, err
}

// Trusting trusts the authority and shows nothing.
func (a *Authority) Trusting() *tls.Config {
	roots := x509.NewCertPool()
	roots.AddCert(a.certificate)
	return &tls.Config{RootCAs: roots}
}
