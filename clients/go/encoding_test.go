package raftcoord

import (
	"errors"
	"math/big"
	"sync"
	"testing"
	"time"
)

func TestAValueThatJSONWouldLoseIsRefused(t *testing.T) {
	ctx, client := setup(t)
	type upload struct{ file string }
	queue := NewQueue(client, "q")
	for _, value := range []any{upload{"a.jpg"}, &upload{"a.jpg"}, errors.New("a"), *big.NewInt(7), "\xff"} {
		failsWith(t, queue.Put(ctx, value), ErrBadRequest)
		failsWith(t, errorOf(client.Txn().Put("q", struct{ Parts []any }{[]any{value}}).Commit(ctx)), ErrBadRequest)
	}
	equal(t, must(queue.Size(ctx)), 0)
}

func TestOrdinaryValuesAreEncodedAsJSONHasThem(t *testing.T) {
	ctx, client := setup(t)
	type order struct {
		sync.Mutex
		Tags    map[string]struct{}
		At      time.Time
		Total   big.Int
		Text    string
		Data    []byte
		Skipped error `json:"-"`
		cached  string
	}
	value := &order{Tags: map[string]struct{}{"a": {}}, At: time.Unix(0, 0).UTC(), Total: *big.NewInt(7),
		Text: "\ufffd", Data: []byte{255}, Skipped: errStop, cached: "\xff"}
	value.Lock()
	must(client.Set(ctx, "v", value))
	equal(t, must(client.Get(ctx, "v")).Value.String(),
		`{"Tags":{"a":{}},"At":"1970-01-01T00:00:00Z","Total":7,"Text":"`+"\ufffd"+`","Data":"/w=="}`)

	queue := NewQueue(client, "q", longTTL)
	succeeds(t, queue.Put(ctx, struct{}{}))
	succeeds(t, must(queue.Claim(ctx)).Nack(WithReason("\xff")))
}
