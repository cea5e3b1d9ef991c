package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"orrery.invalid/tests/members"
)

const googleEmulator = "github.com/fsouza/fake-gcs-server@v1.56.1"

// google loses all members once, with an emulator of Google Cloud Storage as the target.
func (s scene) google(ctx context.Context) error {
	program, err := installGoogleEmulator(ctx)
	if err != nil {
		return err
	}
	port, err := members.Reserve()
	if err != nil {
		return err
	}
	defer port.Close()
	emulator, err := members.Program{
		Path: program, Log: filepath.Join(s.home, "emulator.log"),
		Arguments: []string{"-backend=memory", "-scheme=http", "-host=127.0.0.1", fmt.Sprint("-port=", port.Number), "-public-host=" + port.Address()},
	}.Start()
	if err != nil {
		return err
	}
	defer emulator.Kill()
	proxy := httptest.NewServer(xmlUploads(port.Address()))
	defer proxy.Close()
	key, credentials := filepath.Join(s.home, "account.json"), filepath.Join(s.home, "credentials")
	text := fmt.Sprintf(`{"gcs_base_url": %q, "disable_oauth": true, "client_email": "", "private_key": "", "private_key_id": ""}`, proxy.URL)
	if err := errors.Join(
		os.WriteFile(key, []byte(text), 0o600),
		os.WriteFile(credentials, []byte("GOOGLE_SERVICE_ACCOUNT="+key), 0o600),
		until(ctx, "the emulator has a bucket", func() bool { return createBucket(port.Address()) }),
	); err != nil {
		return err
	}
	found, err := s.loseAll(ctx, "gs://"+container+"/prod", "--backup-credentials-file="+credentials)
	if err == nil {
		row("fake-gcs-server, all members lost once: RPO", found.missing, "<=", 1, "s")
		row("fake-gcs-server: mismatched revisions", found.differences, "<=", 0, "")
	}
	return err
}

// installGoogleEmulator builds the emulator unless it is cached, and returns its path.
func installGoogleEmulator(ctx context.Context) (string, error) {
	cache, err := os.UserCacheDir()
	if err != nil {
		return "", err
	}
	program := filepath.Join(cache, "orrery/tools/bin/fake-gcs-server")
	if _, err := os.Stat(program); err == nil {
		return program, nil
	}
	install := exec.CommandContext(ctx, "go", "install", googleEmulator)
	install.Env = append(os.Environ(), "GOBIN="+filepath.Dir(program))
	if output, err := install.CombinedOutput(); err != nil {
		return "", fmt.Errorf("go install: %w\n%s", err, output)
	}
	return program, nil
}

// xmlUploads fills two gaps in the emulator's XML API: it accepts a PUT only at a signed URL, and returns no ETag for it.
func xmlUploads(address string) http.Handler {
	return &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) {
			r.SetURL(&url.URL{Scheme: "http", Host: address})
			if r.In.Method == http.MethodPut {
				r.Out.URL.RawQuery = "X-Goog-Algorithm=GOOG4-RSA-SHA256"
			}
		},
		ModifyResponse: func(response *http.Response) error {
			if response.Request.Method == http.MethodPut {
				response.Header.Set("ETag", `"unknown"`)
			}
			return nil
		},
	}
}

func createBucket(address string) bool {
	response, err := http.Post("http://"+address+"/storage/v1/b", "application/json", strings.NewReader(`{"name": "`+container+`"}`))
	if err != nil {
		return false
	}
	defer response.Body.Close()
	return response.StatusCode == http.StatusOK
}
