package raftcoord

import (
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"sync"
	"time"
)

const (
	connectTimeout = 5 * time.Second
	probeInterval  = 2 * time.Second
	probeTimeout   = 3 * time.Second
)

var defaultHTTPClient = newHTTPClient(nil)

func newHTTPClient(tlsConfig *tls.Config) *http.Client {
	return &http.Client{Transport: &http.Transport{
		Proxy:               http.ProxyFromEnvironment,
		TLSClientConfig:     tlsConfig,
		MaxIdleConnsPerHost: 256,              // with net/http's 2, concurrent calls keep opening connections
		IdleConnTimeout:     60 * time.Second, // a gateway closes idle connections after 75 s
		// Since Go 1.23, net/http goes on connecting after the request's context has ended.
		DialContext:         (&net.Dialer{Timeout: connectTimeout}).DialContext,
		TLSHandshakeTimeout: connectTimeout,
		// No HTTP/2: it would send every retry and renewal on the connection that has just gone silent.
		TLSNextProto: map[string]func(string, *tls.Conn) http.RoundTripper{},
	}}
}

// watchdog probes a gateway while requests wait there, because a long poll cannot tell a hung gateway from
// a quiet object.
type watchdog struct {
	mutex     sync.Mutex
	waits     map[*request]context.CancelFunc
	isRunning bool
}

// guard calls abort if the gateway hangs before the returned function is called.
func (w *watchdog) guard(client *http.Client, url string, r *request, abort context.CancelFunc) func() {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if !w.isRunning {
		w.isRunning, w.waits = true, map[*request]context.CancelFunc{}
		go w.run(client, url)
	}
	w.waits[r] = abort
	return func() {
		w.mutex.Lock()
		defer w.mutex.Unlock()
		delete(w.waits, r)
	}
}

func (w *watchdog) run(client *http.Client, url string) {
	for time.Sleep(probeInterval); w.keepRunning(); time.Sleep(probeInterval) {
		if hangs(client, url) {
			client.CloseIdleConnections() // or the next probe may take another silent connection
			w.mutex.Lock()
			for _, abort := range w.waits {
				abort()
			}
			w.mutex.Unlock()
		}
	}
}

func (w *watchdog) keepRunning() bool {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.isRunning = len(w.waits) > 0
	return w.isRunning
}

// hangs counts only silence: a proxy may refuse the probe, and a draining gateway ends its waits itself.
func hangs(client *http.Client, url string) bool {
	ctx, cancel := context.WithTimeout(context.Background(), probeTimeout)
	defer cancel()
	probe, err := http.NewRequestWithContext(ctx, http.MethodHead, url+"/healthz", nil)
	if err != nil {
		return false
	}
	response, err := client.Do(probe)
	if err != nil {
		return ctx.Err() != nil
	}
	response.Body.Close()
	return false
}
