package interop

import (
	"context"
	"crypto/rand"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	kms "k8s.io/kms/pkg/service"

	"orrery.invalid/tests/members"
)

// plugin is a KMS v2 plugin on Kubernetes' server library. A ciphertext is a handle to the plaintext.
type plugin struct {
	sync.Mutex
	keyID string
	// isLossy makes it return other bytes than it was given.
	isLossy bool
	// delay is added to each status call.
	delay   time.Duration
	wrapped map[string][]byte
	server  *kms.GRPCService
}

func (p *plugin) Status(context.Context) (*kms.StatusResponse, error) {
	p.Lock()
	defer p.Unlock()
	time.Sleep(p.delay)
	return &kms.StatusResponse{Version: "v2", Healthz: "ok", KeyID: p.keyID}, nil
}

func (p *plugin) Encrypt(_ context.Context, _ string, data []byte) (*kms.EncryptResponse, error) {
	p.Lock()
	defer p.Unlock()
	handle, annotation := rand.Text(), rand.Text()
	if p.isLossy {
		data = make([]byte, len(data))
	}
	p.wrapped[p.keyID+handle+annotation] = data
	return &kms.EncryptResponse{Ciphertext: []byte(handle), KeyID: p.keyID, Annotations: map[string][]byte{"kms.example.com": []byte(annotation)}}, nil
}

func (p *plugin) Decrypt(_ context.Context, _ string, request *kms.DecryptRequest) ([]byte, error) {
	p.Lock()
	defer p.Unlock()
	if data, found := p.wrapped[request.KeyID+string(request.Ciphertext)+string(request.Annotations["kms.example.com"])]; found {
		return data, nil
	}
	return nil, errors.New("unknown ciphertext")
}

func (p *plugin) start(t *testing.T, socket string) {
	server := kms.NewGRPCService(socket, time.Minute, p)
	p.server = server
	t.Cleanup(server.Close)
	// It returns an error when it is closed.
	go func() { _ = server.ListenAndServe() }()
}

func (p *plugin) set(keyID string, isLossy bool) {
	p.Lock()
	defer p.Unlock()
	p.keyID, p.isLossy = keyID, isLossy
}

func (e encrypted) expectMasterKey(prefix string) {
	e.t.Helper()
	eventually(e.t, "the master key is "+prefix, func() bool {
		return !slices.ContainsFunc(e.wait(), func(s members.EncryptionStatus) bool { return !strings.HasPrefix(s.Keys[0].MasterKey, prefix) })
	})
}

func TestKMSOutagesAndKeyChanges(t *testing.T) {
	t.Parallel()
	// A test's own directory has too long a name for a socket.
	dir := must(os.MkdirTemp("", "kms"))
	t.Cleanup(func() { check(t, os.RemoveAll(dir)) })
	e, p, socket := prepareEncrypted(t, 1), &plugin{keyID: "first", wrapped: map[string][]byte{}}, filepath.Join(dir, "socket")
	m := e.Members[0]
	m.Set("--encryption-kms", "unix://"+socket)
	check(t, m.Start())
	logs(t, m, "the plugin is unreachable")
	p.start(t, socket)
	check(t, m.Ready())
	e.plant("a")
	e.expectMasterKey("kms:first")
	for _, key := range p.wrapped {
		e.expectNone(m, string(key))
	}

	p.server.Close()
	e.expectStatus("master-key-unavailable", "the plugin is unreachable")
	contains(t, refusal(e.Do("encryption", "rotate")), "the plugin is unreachable")
	e.plant("b")
	m.Kill()
	check(t, m.Start())
	e.expectStatus("member-waiting", "with master key kms:first: the plugin is unreachable")
	p.set("second", false)
	p.start(t, socket)
	e.expectPlanted("b")
	e.expectMasterKey("kms:second")

	p.set("second", true)
	contains(t, refusal(e.Do("encryption", "rotate")), "does not yield data key")
	p.set("second", false)

	// To the key file, and from there to a plugin on an abstract socket.
	e.restartWith("--encrypt-with=key-file")
	e.expectMasterKey("key-file:")
	p.server.Close()
	abstract := "@" + rand.Text()
	p.start(t, abstract)
	e.restartWith("--encrypt-with=auto", "--encryption-kms=unix:///"+abstract)
	e.expectMasterKey("kms:second")
	e.restartWith("--encryption-key-file=")
	e.expectPlanted("a")
	e.expectNone(m, planted)
}

// startWithPlugin starts one member whose master key is in a working plugin.
func startWithPlugin(t *testing.T) (encrypted, *plugin) {
	e, p, socket := prepareEncrypted(t, 1), &plugin{keyID: "first", wrapped: map[string][]byte{}}, "@"+rand.Text()
	m := e.Members[0]
	m.Set("--encryption-kms", "unix:///"+socket)
	p.start(t, socket)
	check(t, m.Start())
	check(t, m.Ready())
	e.expectMasterKey("kms:first")
	return e, p
}

func TestASlowKMSPluginDelaysNoWrite(t *testing.T) {
	t.Parallel()
	e, p := startWithPlugin(t)
	p.Lock()
	p.delay = 6 * time.Second
	p.Unlock()
	e.expectStatus("dependency-stalled", "the KMS plugin")
	e.plant("slow")
}

func TestAHungKMSPluginDelaysNoWrite(t *testing.T) {
	t.Parallel()
	e, p := startWithPlugin(t)
	p.Lock()
	defer p.Unlock()
	e.expectStatus("dependency-stalled", "the KMS plugin")
	e.plant("a")
	e.expectStatus("master-key-unavailable", "the plugin did not respond")
}
