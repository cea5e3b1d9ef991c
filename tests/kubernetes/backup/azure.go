package main

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"orrery.invalid/tests/members"
)

const account, container = "orrery", "backups"

// azure loses all members once, with Microsoft's emulator as the target.
func (s scene) azure(ctx context.Context) error {
	cache, err := os.UserCacheDir()
	port, unreserved := members.Reserve()
	if err = errors.Join(err, unreserved); err != nil {
		return err
	}
	defer port.Close()
	program := filepath.Join(cache, "orrery/azurite/node_modules/.bin/azurite-blob")
	if _, err := os.Stat(program); err != nil {
		install := exec.CommandContext(ctx, "npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", "--prefix", filepath.Join(cache, "orrery/azurite"), "azurite@3")
		if output, err := install.CombinedOutput(); err != nil {
			return fmt.Errorf("npm: %w\n%s", err, output)
		}
	}
	key, endpoint := []byte(rand.Text()), "http://"+port.Address()+"/"+account
	encoded := base64.StdEncoding.EncodeToString(key)
	emulator, err := members.Program{
		Path: program, Log: filepath.Join(s.home, "azurite.log"), Environment: []string{"AZURITE_ACCOUNTS=" + account + ":" + encoded},
		Arguments: []string{"--blobHost=127.0.0.1", fmt.Sprint("--blobPort=", port.Number), "--inMemoryPersistence", "--disableTelemetry", "--skipApiVersionCheck", "--silent"},
	}.Start()
	if err != nil {
		return err
	}
	defer emulator.Kill()
	credentials := filepath.Join(s.home, "credentials")
	text := fmt.Sprintf("AZURE_STORAGE_ACCOUNT_NAME=%s\nAZURE_STORAGE_ACCOUNT_KEY=%s\nAZURE_STORAGE_ENDPOINT=%s\n", account, encoded, endpoint)
	created := func() bool { return createContainer(endpoint, key) }
	if err := errors.Join(os.WriteFile(credentials, []byte(text), 0o600), until(ctx, "the emulator has a container", created)); err != nil {
		return err
	}
	found, err := s.loseAll(ctx, "az://"+container+"/prod", "--backup-credentials-file="+credentials)
	if err == nil {
		row("Azurite, all members lost once: RPO", found.missing, "<=", 1, "s")
		row("Azurite: mismatched revisions", found.differences, "<=", 0, "")
	}
	return err
}

// createContainer signs its request with the account's key, as Azure's "Shared Key" has it.
func createContainer(endpoint string, key []byte) bool {
	request, err := http.NewRequest(http.MethodPut, endpoint+"/"+container+"?restype=container", nil)
	if err != nil {
		return false
	}
	date, signature := time.Now().UTC().Format(http.TimeFormat), hmac.New(sha256.New, key)
	fmt.Fprintf(signature, "PUT\n\n\n\n\n\n\n\n\n\n\n\nx-ms-date:%s\nx-ms-version:2021-08-06\n/%s/%[2]s/%s\nrestype:container", date, account, container)
	request.Header.Set("x-ms-date", date)
	request.Header.Set("x-ms-version", "2021-08-06")
	request.Header.Set("Authorization", "SharedKey "+account+":"+base64.StdEncoding.EncodeToString(signature.Sum(nil)))
	answer, err := http.DefaultClient.Do(request)
	if err != nil {
		return false
	}
	defer answer.Body.Close()
	return answer.StatusCode == http.StatusCreated
}
