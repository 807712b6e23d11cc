// Package raftcoord is the Go client of raftcoord: distributed locks, work queues, leader election and
// shared state. It calls the HTTP gateway (`raftcoord http`), and shares its objects with Python and
// TypeScript clients.
//
// Calls are retried with an idempotency key, so a write takes effect at most once. Calls that block, such
// as Lock, Work and Watch, retry until their context ends. All other calls give up after 45 seconds.
//
// A Client and everything created from it are safe for concurrent use, except a Txn.
package raftcoord

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"
)

const (
	keyLifetime    = 60 * time.Second // how long the cluster remembers an idempotency key
	retryFor       = 45 * time.Second // leaves time to withdraw the call within keyLifetime
	attemptTimeout = 10 * time.Second // a gateway looks for a leader for 8 s
	cleanupTimeout = 10 * time.Second // for releases and withdrawals, which outlive the caller's context
	warnAfter      = 3 * time.Second  // longer than a failover
	pauseMin       = 25 * time.Millisecond
	pauseMax       = time.Second
	pollMs         = 20_000 // the wait_ms of one request
)

var defaultHTTPClient = &http.Client{Transport: &http.Transport{
	Proxy:               http.ProxyFromEnvironment,
	MaxIdleConnsPerHost: 64,               // with net/http's 2, concurrent calls keep opening connections
	IdleConnTimeout:     60 * time.Second, // a gateway closes idle connections after 75 s
	// No HTTP/2: it would send every retry and renewal on the connection that has just gone silent.
	TLSNextProto: map[string]func(string, *tls.Conn) http.RoundTripper{},
}}

// Config configures a Client. The zero value reads the environment.
type Config struct {
	// URLs are the gateways, which are tried in turn after a failure. The default is the comma-separated
	// list in RAFTCOORD_HTTP_URLS, or else http://127.0.0.1:7403.
	URLs []string
	// Token defaults to RAFTCOORD_TOKEN.
	Token string
	// Namespace applies to all names, as in Python. It defaults to RAFTCOORD_NAMESPACE.
	Namespace string
	// Name is shown as the holder of this client's locks and claims. It defaults to PROGRAM-PID.
	Name string
	// HTTPClient can add a private CA or a proxy. Leave its Timeout at 0: requests may wait for 30 s.
	// Redirects are never followed.
	HTTPClient *http.Client
	// Logger reports failures that no call returns, such as a failed job. It defaults to log.Default().
	Logger *log.Logger
}

// Client sends calls to the gateways. It holds no session and needs no cleanup.
type Client struct {
	config  Config
	gateway atomic.Uint32 // the index of the URL that a new call tries first
}

// New validates the configuration. It does not connect.
func New(config Config) (*Client, error) {
	urls := config.URLs
	if len(urls) == 0 {
		urls = strings.Split(or(os.Getenv("RAFTCOORD_HTTP_URLS"), "http://127.0.0.1:7403"), ",")
	}
	config.URLs = nil
	for _, text := range urls {
		text = strings.TrimRight(strings.TrimSpace(text), "/")
		parsed, err := url.Parse(text)
		if err != nil || parsed.Host == "" || parsed.Scheme != "http" && parsed.Scheme != "https" {
			return nil, fmt.Errorf("raftcoord: invalid gateway URL %q: use the form http://HOST:PORT", text)
		}
		config.URLs = append(config.URLs, text)
	}
	config.Token = strings.TrimSpace(or(config.Token, os.Getenv("RAFTCOORD_TOKEN")))
	config.Namespace = or(config.Namespace, os.Getenv("RAFTCOORD_NAMESPACE"))
	config.Name = or(config.Name, fmt.Sprintf("%.40s-%d", filepath.Base(os.Args[0]), os.Getpid()))
	// A redirect would repeat a write as a GET, whose 200 would pass for the write's success.
	httpClient := *or(config.HTTPClient, defaultHTTPClient)
	httpClient.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	config.HTTPClient = &httpClient
	config.Logger = or(config.Logger, log.Default())
	return &Client{config: config}, nil
}

type object = map[string]any

// request is one call, which may take several attempts.
type request struct {
	route    string
	body     object
	key      string // the idempotency key of a write
	isRead   bool
	isUrgent bool // attempts and pauses take only a third of the time that the context has left

	sentAt    time.Time // of the latest attempt
	isPending bool      // an attempt may have taken effect, and no response has told the outcome
}

func (c *Client) read(ctx context.Context, route string, body object, out any) error {
	return c.call(ctx, &request{route: route, body: body, isRead: true}, out)
}

func (c *Client) write(ctx context.Context, route string, body object, out any) error {
	return c.call(ctx, &request{route: route, body: body, key: randomID()}, out)
}

// poll is a read that retries until ctx ends.
func (c *Client) poll(ctx context.Context, route string, body object, out any) error {
	for {
		if err := c.read(ctx, route, body, out); !isTemporary(err) || ctx.Err() != nil {
			return err
		}
	}
}

// call sends a request until it gets a final response, which it decodes into out.
func (c *Client) call(ctx context.Context, r *request, out any) error {
	body, err := encode(r.body)
	if err != nil {
		return &Error{Route: r.route, Code: ErrBadRequest, cause: err}
	}
	started, hasWarned := time.Now(), false
	limited, cancel := context.WithTimeout(ctx, retryFor)
	defer cancel()
	failure := &Error{Route: r.route}
	// Each call goes through the URLs on its own, so that other calls cannot keep it on a dead gateway.
	first := c.gateway.Load()
	gateway := first
	// The clock is checked too: after a process pause, the context's timer may not have fired yet.
	for pause := pauseMin; limited.Err() == nil && time.Since(started) < retryFor; {
		failure = c.attempt(limited, c.config.URLs[gateway], r, body, out)
		if gateway != first && (failure == nil || !failure.isTemporary) {
			c.gateway.Store(gateway)
		}
		if failure == nil {
			r.isPending = false
			return nil
		}
		r.isPending = !r.isRead && (failure.MayHaveApplied || r.isPending && !failure.isOutcome())
		if !failure.isTemporary || ctx.Err() != nil {
			break
		}
		if !hasWarned && time.Since(started) > warnAfter {
			hasWarned = true
			c.config.Logger.Printf("raftcoord: still retrying %s: %s", r.route, failure.Message)
		}
		if gateway = (gateway + 1) % uint32(len(c.config.URLs)); gateway == first {
			sleep(limited, r.limit(limited, pause/2+time.Duration(time.Now().UnixNano())%(pause/2)))
			pause = shorter(2*pause, pauseMax)
		}
	}
	failure.MayHaveApplied = r.isPending
	if ctx.Err() != nil && (failure.Code == "" || failure.isTemporary) {
		failure.cause = ctx.Err()
	}
	return failure
}

// limit shortens a duration of an urgent request, so that one hung gateway cannot use up all the time.
func (r *request) limit(ctx context.Context, duration time.Duration) time.Duration {
	if deadline, ok := ctx.Deadline(); ok && r.isUrgent {
		return shorter(duration, time.Until(deadline)/3+pauseMin)
	}
	return duration
}

func (c *Client) attempt(ctx context.Context, gateway string, r *request, body []byte, out any) *Error {
	waitMs, _ := r.body["wait_ms"].(int)
	ctx, cancel := context.WithTimeout(ctx, r.limit(ctx, milliseconds(int64(waitMs))+attemptTimeout))
	defer cancel()
	target := gateway + "/v1/" + r.route
	if c.config.Namespace != "" {
		target += "?namespace=" + url.QueryEscape(c.config.Namespace)
	}
	message, err := http.NewRequestWithContext(ctx, http.MethodPost, target, bytes.NewReader(body))
	if err != nil {
		return &Error{Route: r.route, Code: ErrBadRequest, Message: err.Error()}
	}
	message.GetBody = nil // otherwise net/http resends the request itself, and hides that it may have applied
	message.Header.Set("Content-Type", "application/json")
	if c.config.Token != "" {
		message.Header.Set("Authorization", "Bearer "+c.config.Token)
	}
	if r.key != "" {
		message.Header.Set("Idempotency-Key", r.key)
	}
	r.sentAt = time.Now()
	response, err := c.config.HTTPClient.Do(message)
	if err != nil {
		return networkError(r.route, err)
	}
	defer response.Body.Close()
	data, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		return responseError(r.route, response.StatusCode, data)
	}
	if out == nil {
		out = &struct{}{} // still parsed, to tell a gateway's response from another server's page
	}
	if err == nil {
		err = json.Unmarshal(data, out)
	}
	if err != nil {
		return networkError(r.route, err)
	}
	return nil
}

// withdraw cancels a waiting write whose outcome is unknown. If the write came first, it returns
// isApplied, with the lease if the write was a grant.
func (c *Client) withdraw(r *request) (isApplied bool, lease string, err error) {
	var outcome struct {
		Cancelled bool
		Lease     string
	}
	err = c.cleanUp("wait/cancel", object{"route": r.route, "request": r.body}, r.key, &outcome)
	return err == nil && !outcome.Cancelled, outcome.Lease, err
}

// cleanUp makes a call that must be sent even if the caller's context has ended.
func (c *Client) cleanUp(route string, body object, key string, out any) error {
	ctx, cancel := context.WithTimeout(context.Background(), cleanupTimeout)
	defer cancel()
	return c.call(ctx, &request{route: route, body: body, key: key, isUrgent: true}, out)
}

// waitingWrite is a write that may wait in the cluster. If the caller gives up, the write is withdrawn.
func (c *Client) waitingWrite(ctx context.Context, route string, body object) error {
	r, started := &request{route: route, body: body, key: randomID()}, time.Now()
	err := c.call(ctx, r, nil)
	var failure *Error
	if r.isPending && errors.As(err, &failure) {
		isApplied, _, withdrawErr := c.withdraw(r)
		if isApplied {
			return nil
		}
		failure.MayHaveApplied = withdrawErr != nil || time.Since(started) >= keyLifetime
	}
	return err
}

func encode(value any) ([]byte, error) {
	var buffer bytes.Buffer
	encoder := json.NewEncoder(&buffer)
	encoder.SetEscapeHTML(false) // escaping could take a legal value over the request size limit
	err := encoder.Encode(value)
	return buffer.Bytes(), err
}

func randomID() string {
	id := make([]byte, 16)
	if _, err := rand.Read(id); err != nil {
		panic(err) // the operating system has no random source
	}
	return hex.EncodeToString(id)
}

func sleep(ctx context.Context, duration time.Duration) {
	timer := time.NewTimer(duration)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
}

func milliseconds(count int64) time.Duration { return time.Duration(count) * time.Millisecond }

// toMs rounds up, because 0 often means "no limit".
func toMs(duration time.Duration) int64 {
	if duration > 0 {
		duration += time.Millisecond - 1
	}
	return duration.Milliseconds()
}

func shorter(a, b time.Duration) time.Duration {
	if a < b {
		return a
	}
	return b
}

func or[T comparable](value, fallback T) T {
	var zero T
	if value == zero {
		return fallback
	}
	return value
}
