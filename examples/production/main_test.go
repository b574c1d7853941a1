package main

import (
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"
)

func TestQueriesNeedTheToken(t *testing.T) {
	for _, c := range []struct {
		stored, header string
		want           int
	}{
		{"secret\n", "Bearer secret", http.StatusOK},
		{"secret\n", "Bearer other", http.StatusUnauthorized},
		{"secret\n", "", http.StatusUnauthorized},
		{"", "Bearer ", http.StatusInternalServerError},
	} {
		file := filepath.Join(t.TempDir(), "token")
		if err := os.WriteFile(file, []byte(c.stored), 0o600); err != nil {
			t.Fatal(err)
		}

		request := httptest.NewRequest(http.MethodGet, "/customers/ann", nil)
		request.Header.Set("Authorization", c.header)
		response := httptest.NewRecorder()
		requireToken(file, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})).ServeHTTP(response, request)
		if response.Code != c.want {
			t.Errorf("token %q, header %q: status %d, want %d", c.stored, c.header, response.Code, c.want)
		}
	}
}
