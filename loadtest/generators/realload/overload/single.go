package main

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	v3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// single makes one call without TLS, with the client's default retries. It checks docs/operations/rejections.md.
func single() {
	// With a token, the client makes no login of its own before the call.
	client := must(v3.New(v3.Config{Endpoints: []string{*endpoint}, Token: "token", Logger: zap.NewNop()}))
	ctx, cancel := context.WithTimeout(context.Background(), *timeout)
	defer cancel()
	var err error
	switch *call {
	case "read":
		_, err = client.Get(ctx, *prefix)
	case "write":
		_, err = client.Put(ctx, *prefix, "")
	case "upload":
		_, err = client.Txn(ctx).Then(v3.OpPut(*prefix, strings.Repeat("x", 1<<20))).Commit()
	case "delete":
		_, err = client.Delete(ctx, *prefix)
	case "revoke":
		_, err = client.Revoke(ctx, 1)
	case "login":
		_, err = client.Authenticate(ctx, *prefix, "")
	case "renewal":
		if <-must(client.KeepAlive(ctx, 1)) == nil {
			err = fmt.Errorf("the renewals have ended")
		}
	case "stream login":
		client.Token, client.Username, client.Password = "", *prefix, "password"
		fallthrough
	case "watch":
		err = watchTwoRevisions(ctx, client)
	default:
		panic("unknown call " + *call)
	}
	count(err)
}

func watchTwoRevisions(ctx context.Context, client *v3.Client) error {
	responses := client.Watch(ctx, *prefix, v3.WithRev(1))
	for revision := range int64(2) {
		response := <-responses
		if len(response.Events) != 1 || response.Events[0].Kv.ModRevision != revision+1 {
			return cmp.Or(response.Err(), fmt.Errorf("revision %d is missing", revision+1))
		}
	}
	return nil
}
