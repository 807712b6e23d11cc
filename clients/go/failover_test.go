package raftcoord

import (
	"context"
	"crypto/x509"
	"net"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

func TestARenewalLeavesAPoolOfSilentConnections(t *testing.T) {
	ctx, _ := setup(t)
	const pooled = 32
	type numberKey struct{}
	var connections atomic.Int32
	var arrived, finished sync.WaitGroup
	silence, endSilence := context.WithCancel(ctx)
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/v1/lease/renew" {
			arrived.Done()
			arrived.Wait()
		} else if r.Context().Value(numberKey{}).(int32) <= pooled {
			<-silence.Done()
		}
		w.Write([]byte(`{}`))
	}))
	server.Config.ConnContext = func(ctx context.Context, _ net.Conn) context.Context {
		return context.WithValue(ctx, numberKey{}, connections.Add(1))
	}
	arrived.Add(pooled)
	finished.Add(pooled)
	server.Start()
	defer server.Close()
	defer endSilence()
	client := must(New(Config{URLs: []string{server.URL}, HTTPClient: newHTTPClient(nil)}))
	for i := 0; i < pooled; i++ {
		go func() {
			defer finished.Done()
			must(client.Get(ctx, "v"))
		}()
	}
	finished.Wait()
	succeeds(t, errorOf((&Lease{client: client}).renew(ctx, time.Now().Add(6*time.Second))))
}

func TestACallLeavesAGatewayWithAnUntrustedCertificate(t *testing.T) {
	ctx, client := setup(t)
	server := httptest.NewUnstartedServer(http.NotFoundHandler())
	server.Config.ErrorLog = client.config.Logger
	server.StartTLS()
	defer server.Close()
	config := client.config
	config.URLs = []string{server.URL, config.URLs[0]}
	client = must(New(config))
	succeeds(t, errorOf(client.Set(ctx, "v", 1)))
	equal(t, client.gateway.Load(), 1)

	config.URLs = []string{server.URL, server.URL}
	failsWith(t, errorOf(NewMutex(must(New(config)), "m").Lock(ctx)), ErrUnavailable)
	succeeds(t, ctx.Err())
}

func TestWaitsAndRenewalsOutlastAnExpiredCertificate(t *testing.T) {
	ctx, client := setup(t)
	var refusals atomic.Int32
	client = withFault(client, func(_ string, _ *http.Request, send sender) (*http.Response, error) {
		if refusals.Add(-1) >= 0 {
			return nil, x509.CertificateInvalidError{Reason: x509.Expired}
		}
		return send()
	})
	must(client.Get(ctx, "v"))
	refusals.Store(4)
	failsWith(t, errorOf(client.Get(ctx, "v")), ErrUnavailable)
	lease, err := NewMutex(client, "m").Lock(ctx)
	succeeds(t, err)
	refusals.Store(3)
	succeeds(t, errorOf(lease.renew(ctx, time.Now().Add(time.Minute))))
	succeeds(t, lease.Release())
}
