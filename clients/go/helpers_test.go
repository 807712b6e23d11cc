package raftcoord

import (
	"context"
	"errors"
	"io"
	"log"
	"net/http"
	"os"
	"reflect"
	"strings"
	"testing"
	"time"
)

// The tests use a real gateway. Faults with real processes are in tests/conformance.
func TestMain(m *testing.M) {
	if os.Getenv("RAFTCOORD_HTTP_URLS") == "" {
		log.Fatal("set RAFTCOORD_HTTP_URLS to a gateway, or run `make test-go`, which starts one")
	}
	os.Exit(m.Run())
}

// fault intercepts a request. It may call send to pass the request on.
type fault func(route string, r *http.Request, send sender) (*http.Response, error)

type sender = func() (*http.Response, error)

func (f fault) RoundTrip(r *http.Request) (*http.Response, error) {
	send := func() (*http.Response, error) { return defaultHTTPClient.Transport.RoundTrip(r) }
	return f(strings.TrimPrefix(r.URL.Path, "/v1/"), r, send)
}

// setup returns a client in a new namespace, and a context that keeps a failing test from hanging.
func setup(t *testing.T) (context.Context, *Client) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	t.Cleanup(cancel)
	return ctx, must(New(Config{Namespace: "go tests/" + randomID(), Logger: log.New(io.Discard, "", 0)}))
}

// withFault returns a client in the same namespace whose requests go through f.
func withFault(client *Client, f fault) *Client {
	config := client.config
	config.HTTPClient = &http.Client{Transport: f}
	return must(New(config))
}

func lose(response *http.Response, err error) (*http.Response, error) {
	if err == nil {
		response.Body.Close()
	}
	return nil, io.ErrUnexpectedEOF
}

func hang(r *http.Request) (*http.Response, error) {
	<-r.Context().Done()
	return nil, r.Context().Err()
}

func respond(status int, body string) (*http.Response, error) {
	return &http.Response{StatusCode: status, Body: io.NopCloser(strings.NewReader(body))}, nil
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %v, want %v", got, want)
	}
}

// failsWith checks that err matches target, which may be nil, and that the call is known to have no effect.
func failsWith(t *testing.T, err, target error) {
	t.Helper()
	if !errors.Is(err, target) || errors.Is(err, ErrOutcomeUnknown) {
		t.Fatalf("got the error %v, want %v", err, target)
	}
}

func succeeds(t *testing.T, err error) {
	t.Helper()
	failsWith(t, err, nil)
}

// errStop ends a watch from its callback.
var errStop = errors.New("stop")
