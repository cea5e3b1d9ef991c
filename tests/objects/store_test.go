package objects

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// If two lies undid each other, an object would be read back whole and be damaged all the same. No writer can see
// that, and a test that expects the last writes from its backup would fail now and then.
func TestASpoiltAnswerDoesNotMendASpoiltObject(t *testing.T) {
	store, err := Start()
	if err != nil {
		t.Fatal(err)
	}
	defer store.Close()
	store.Be(Unreliable)
	const written = "content"
	ask := func(method string, luck int) string {
		store.luck = func() int { return luck }
		request, answer := httptest.NewRequest(method, "/"+Bucket+"/object", strings.NewReader(written)), httptest.NewRecorder()
		request.Header.Set("Content-Length", "7")
		if store.ServeHTTP(answer, request); answer.Code != http.StatusOK {
			t.Fatalf("%s: %d %s", method, answer.Code, answer.Body)
		}
		return answer.Body.String()
	}
	ask(http.MethodPut, spoilsObjectBelow-1)
	if read := ask(http.MethodGet, liesBelow-1); read == written || store.Lies.Load() != 2 {
		t.Fatalf("after %d lies it reads %q", store.Lies.Load(), read)
	}
}
