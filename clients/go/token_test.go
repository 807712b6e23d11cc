package raftcoord

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"log"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
	"unicode/utf16"
)

// tokenFixture is a token file with the token Old, and the samples that all clients are tested with.
type tokenFixture struct {
	Old, New       string
	Valid, Invalid []string

	path string
	log  strings.Builder
}

func newTokenFixture(t *testing.T) *tokenFixture {
	f := &tokenFixture{path: filepath.Join(t.TempDir(), "token")}
	succeeds(t, json.Unmarshal(must(os.ReadFile("../../tests/conformance/token_files.json")), f))
	f.write(f.Old)
	return f
}

func (f *tokenFixture) write(text string) {
	must(0, os.WriteFile(f.path, []byte(strings.ReplaceAll(text, "{}", f.New)), 0o600))
}

func (f *tokenFixture) client() *Client {
	return must(New(Config{TokenFile: f.path, Logger: log.New(&f.log, "", 0)}))
}

func TestTokenFileFormats(t *testing.T) {
	f := newTokenFixture(t)
	for _, order := range []binary.ByteOrder{binary.LittleEndian, binary.BigEndian} {
		var text strings.Builder
		succeeds(t, binary.Write(&text, order, utf16.Encode([]rune("\ufeff“"+f.New+"”\r\n"))))
		f.Valid = append(f.Valid, text.String())
	}
	for _, text := range f.Valid {
		f.write(text)
		equal(t, f.client().tokens.get(0), f.New)
	}
	for _, text := range f.Invalid {
		f.write(text)
		if _, err := New(Config{TokenFile: f.path}); err == nil || strings.Contains(err.Error(), "raftcoord_") {
			t.Errorf("got the error %v for %q", err, text)
		}
	}
}

func TestTokenFileIsExplicitAndOverridesTheEnvironment(t *testing.T) {
	f := newTokenFixture(t)
	t.Setenv("RAFTCOORD_TOKEN_FILE", f.path)
	t.Setenv("RAFTCOORD_TOKEN", "")
	equal(t, must(New(Config{})).tokens.get(0), "")
	t.Setenv("RAFTCOORD_TOKEN", f.New)
	equal(t, must(New(Config{})).tokens.get(0), f.New)
	equal(t, f.client().tokens.get(0), f.Old)
	equal(t, errorOf(New(Config{Token: f.New, TokenFile: f.path})) != nil, true)
}

func TestTokenIsNotPrinted(t *testing.T) {
	f := newTokenFixture(t)
	_, err := New(Config{TokenFile: f.Old})
	failsWith(t, err, os.ErrNotExist)
	equal(t, strings.Contains(fmt.Sprintf("%v %+v", err, f.client()), f.Old[len(f.Old)-16:]), false)
}

func TestPrivateKeyIsNotPrinted(t *testing.T) {
	der := must(x509.MarshalPKCS8PrivateKey(must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))))
	text := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})
	encode := base64.StdEncoding.EncodeToString
	keys := []string{string(text), encode(text), encode(der), "user: app\npassword: hunter2\n"}
	for _, start := range []string{"/", "//", "/Ab/", "Ab/", "./\n", "./"} {
		keys = append(keys, start+"q7XkP2mZt9Rw+LbV4nHs8YcJ1uGd6AeF0oTi3KxM5w=")
	}
	keys = append(keys, "./"+encode(text)+".pem", "./"+encode(der), "./MHcCAQEEI"+strings.Repeat("q7XkP2mZt9R/", 4))
	for _, key := range keys {
		_, err := New(Config{TokenFile: key})
		equal(t, strings.Contains(err.Error(), "not shown"), true)
		for start := 0; start+12 <= len(key); start++ {
			equal(t, strings.Contains(err.Error(), key[start:start+12]), false)
		}
	}
}

func TestTokenFileErrorNamesThePath(t *testing.T) {
	existing := filepath.Join(t.TempDir(), strings.Repeat("A", 32))
	succeeds(t, os.WriteFile(existing, nil, 0o600))
	paths := []string{existing, "/Volumes/Company/Projects/Platform/Deployment/Secrets/Token"}
	paths = append(paths, "./ExampleCorpInternalRootCAG2ForTLS.pem", "./3F2ACD9B7E4F1A6C8BD05EFA92C47B1D6E8A0FC3")
	for _, start := range []string{t.TempDir(), "internal", ".", "~"} {
		paths = append(paths, start+"/projects/ATLAS/PROD/run2027/simulation/store/Secret")
	}
	for _, path := range paths {
		_, err := New(Config{TokenFile: path})
		equal(t, strings.Contains(err.Error(), filepath.Base(path)), true)
	}
}

func TestBrokenTokenFileWarnsOnceAndKeepsTheToken(t *testing.T) {
	f := newTokenFixture(t)
	tokens := f.client().tokens
	for round, token := range []string{f.Old, f.New} {
		f.write(token)
		equal(t, tokens.get(0), token)
		succeeds(t, os.Remove(f.path))
		equal(t, tokens.get(0), token)
		for _, text := range f.Invalid {
			f.write(text)
			equal(t, tokens.get(0), token)
		}
		equal(t, strings.Count(f.log.String(), "the previous token stays in use"), round+1)
	}
}

func TestTokenFileIsRereadBeforeTheOldTokenIsRefused(t *testing.T) {
	f := newTokenFixture(t)
	client := withFault(f.client(), func(_ string, r *http.Request, _ sender) (*http.Response, error) {
		equal(t, r.Header.Get("Authorization"), "Bearer "+f.New)
		return respond(200, "{}")
	})
	f.write(f.New)
	equal(t, client.tokens.get(time.Hour), f.Old)
	client.tokens.readAt = time.Now().Add(-tokenAgeMax)
	succeeds(t, errorOf(client.Get(context.Background(), "a")))
}

func TestRefusedRequestIsRetriedOnlyWithANewToken(t *testing.T) {
	f := newTokenFixture(t)
	var sent, keys []string
	client := withFault(f.client(), func(_ string, r *http.Request, _ sender) (*http.Response, error) {
		sent, keys = append(sent, r.Header.Get("Authorization")), append(keys, r.Header.Get("Idempotency-Key"))
		f.write(f.New)
		return respond(401, `{"error": "unauthenticated", "applied": "no"}`)
	})
	failsWith(t, errorOf(NewMutex(client, "a").Lock(context.Background())), ErrUnauthenticated)
	equal(t, sent, []string{"Bearer " + f.Old, "Bearer " + f.New})
	equal(t, keys[1], keys[0])
}
