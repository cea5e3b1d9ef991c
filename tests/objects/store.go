// Package objects runs an object store on loopback that speaks S3, and can be made slow, failing and lying.
package objects

import (
	"bytes"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"
)

// Bucket is the one that it has.
const Bucket = "backups"

// Mood is how the store treats requests.
type Mood int32

const (
	Honest Mood = iota
	// Unreliable answers after up to 100 ms. It fails one request of twenty; it loses one object of fifty, spoils
	// another, and says that all is well; and it spoils one answer of fifty.
	Unreliable
	// Gone fails all requests.
	Gone
	// Slow takes a second for each write.
	Slow
	// Unconditional answers conditional writes with 501.
	Unconditional
	// WithoutParts is Gone for the parts of checkpoints, so that a restore waits in its middle.
	WithoutParts
)

// What a request meets whose luck, of a hundred, is below these.
const (
	failsBelow = 5
	// An object is lost, or an answer spoilt.
	liesBelow         = 7
	spoilsObjectBelow = 9
)

// The bits that are flipped. They differ, so that a spoilt answer never shows a spoilt object whole.
const objectBit, answerBit = 1, 2

// Store keeps its objects in memory.
type Store struct {
	*httptest.Server
	mood atomic.Int32
	// Lies is how often it has lied, and Overwritten how often an object was written that it had.
	Lies, Overwritten atomic.Int64
	backend           *s3mem.Backend
	honest            http.Handler
	luck              func() int
}

// Start returns an honest one.
func Start() (*Store, error) {
	s := &Store{backend: s3mem.New(), luck: func() int { return rand.IntN(100) }}
	// Unlike S3 it serves clients with wrong clocks, as a directory does.
	s.honest = gofakes3.New(s.backend, gofakes3.WithLogger(gofakes3.DiscardLog()), gofakes3.WithTimeSkewLimit(0)).Server()
	s.Server = httptest.NewServer(s)
	return s, s.backend.CreateBucket(Bucket)
}

// Be changes its mood.
func (s *Store) Be(mood Mood) { s.mood.Store(int32(mood)) }

// Empty deletes all objects.
func (s *Store) Empty() error {
	listed, err := s.backend.ListBucket(Bucket, nil, gofakes3.ListBucketPage{})
	if err != nil {
		return err
	}
	var names []string
	for _, object := range listed.Contents {
		names = append(names, object.Key)
	}
	_, err = s.backend.DeleteMulti(Bucket, names...)
	return err
}

// Flag writes the file by which a program finds the store, as S3 or as Google's, and returns the flag that names it.
func (s *Store) Flag(dir string) (string, error) {
	file := filepath.Join(dir, "credentials")
	account := fmt.Sprintf(`{"gcs_base_url":%q,"disable_oauth":true,"client_email":"","private_key":"","private_key_id":""}`, s.URL)
	text := fmt.Sprintf("AWS_ENDPOINT=%s\nAWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\nGOOGLE_SERVICE_ACCOUNT_KEY=%s\n", s.URL, account)
	return "--backup-credentials-file=" + file, os.WriteFile(file, []byte(text), 0o600)
}

func (s *Store) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	mood, luck, isPut := Mood(s.mood.Load()), 100, r.Method == http.MethodPut
	if mood == Unreliable {
		luck = s.luck()
		time.Sleep(rand.N(100 * time.Millisecond))
	}
	if mood == Slow && isPut {
		time.Sleep(time.Second)
	}
	if object, ok := bytes.CutPrefix([]byte(r.URL.Path), []byte("/"+Bucket+"/")); ok && isPut {
		if _, err := s.backend.HeadObject(Bucket, string(object)); err == nil {
			s.Overwritten.Add(1)
		}
	}
	switch {
	case mood == Unconditional && r.Header.Get("If-None-Match") != "":
		http.Error(w, "not implemented", http.StatusNotImplemented)
	case mood == Gone || luck < failsBelow || mood == WithoutParts && strings.Contains(r.URL.Path, "/parts/"):
		http.Error(w, "out of order", http.StatusServiceUnavailable)
	case isPut && luck < liesBelow:
		s.Lies.Add(1)
		_, _ = io.Copy(io.Discard, r.Body)
		w.Header().Set("ETag", `"lost"`)
	case isPut && luck < spoilsObjectBelow:
		body, _ := io.ReadAll(r.Body)
		r.Body = io.NopCloser(bytes.NewReader(s.spoilt(body, objectBit)))
		s.honest.ServeHTTP(w, r)
	case r.Method == http.MethodGet && r.URL.RawQuery == "" && luck < liesBelow:
		answer := httptest.NewRecorder()
		s.honest.ServeHTTP(answer, r)
		for name, values := range answer.Header() {
			w.Header()[name] = values
		}
		w.WriteHeader(answer.Code)
		_, _ = w.Write(s.spoilt(answer.Body.Bytes(), answerBit))
	default:
		s.honest.ServeHTTP(w, r)
	}
}

func (s *Store) spoilt(content []byte, bit byte) []byte {
	if len(content) > 0 {
		s.Lies.Add(1)
		content[len(content)-1] ^= bit
	}
	return content
}
