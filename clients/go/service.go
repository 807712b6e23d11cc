package raftcoord

import (
	"context"
	"regexp"
	"sort"
	"strings"
)

// instanceID tells registrations from other variables and nested services under the same prefix.
var instanceID = regexp.MustCompile(`^[0-9a-f]{32}$`)

// Service is a registry of the addresses of a service's live instances: Python's Service of the same name.
type Service struct {
	client *Client
	prefix string
}

// Registration keeps an address registered until Leave is called or the process dies.
type Registration struct {
	stop context.CancelFunc
	left chan struct{}
	err  error
}

// NewService returns the service with this name.
func NewService(client *Client, name string) *Service { return &Service{client, name + "/"} }

// Register adds an address, which can be any value. If its lease is lost in an outage, the address is
// registered again in the background. It accepts WithTTL.
func (s *Service) Register(ctx context.Context, address any, options ...Option) (*Registration, error) {
	const route = "variable/set-ephemeral"
	encoded, err := encode(address) // a copy, because the caller may modify address later
	if err != nil {
		return nil, &Error{Route: route, Code: ErrBadRequest, cause: err}
	}
	call := s.client.newGrantCall(route, object{"name": s.prefix + randomID(), "value": Value(encoded)}, options)
	lease, _, err := s.client.acquire(ctx, call)
	if err != nil {
		return nil, err
	}
	registered, stop := context.WithCancel(context.Background())
	registration := &Registration{stop: stop, left: make(chan struct{})}
	go func() {
		defer close(registration.left)
		registration.err = s.stayRegistered(registered, call, lease)
	}()
	return registration, nil
}

func (s *Service) stayRegistered(ctx context.Context, call grantCall, lease *Lease) error {
	for {
		select {
		case <-ctx.Done():
			return lease.Release()
		case <-lease.Done():
		}
		for err := lease.Err(); err != nil; {
			s.client.config.Logger.Printf("%v; registering in %s again", err, s.prefix)
			sleep(ctx, pauseMax)
			var next *Lease
			if next, _, err = s.client.acquire(ctx, call); err == nil {
				lease = next
			} else if ctx.Err() != nil {
				return lease.Release()
			}
		}
	}
}

// Leave removes the address. Like Lease.Release, it gives up after 10 s, and the address then expires.
func (r *Registration) Leave() error {
	r.stop()
	<-r.left
	return r.err
}

// Addresses returns the addresses of all registered instances.
func (s *Service) Addresses(ctx context.Context) ([]Value, error) {
	variables, err := s.client.List(ctx, s.prefix)
	return s.addresses(variables), err
}

// Watch is like Client.Watch for the addresses of all registered instances.
func (s *Service) Watch(ctx context.Context, changed func([]Value) error) error {
	return s.client.WatchPrefix(ctx, s.prefix, func(variables map[string]Variable) error {
		return changed(s.addresses(variables))
	})
}

func (s *Service) addresses(variables map[string]Variable) []Value {
	addresses := []Value{}
	for name, variable := range variables {
		if instanceID.MatchString(strings.TrimPrefix(name, s.prefix)) {
			addresses = append(addresses, variable.Value)
		}
	}
	sort.Slice(addresses, func(i, j int) bool { return string(addresses[i]) < string(addresses[j]) })
	return addresses
}
