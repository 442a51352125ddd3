package scheduler

import (
	"context"
	"flag"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

var ttl = flag.Int("ttl", 2, "TTL of the workers' leases in seconds")

// Three workers compete for two jobs. A job takes longer than the TTL, so its lock needs renewals.
func TestEachJobCompletesOnce(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	client := connect(t)
	prefix := fmt.Sprintf("run-%d/", time.Now().UnixMilli())
	jobs := []string{"invoice-1", "invoice-2"}
	for _, job := range jobs {
		retry(ctx, t, client, clientv3.OpPut(prefix+"jobs/"+job, job))
	}

	var workers sync.WaitGroup
	for _, name := range []string{"worker-a", "worker-b", "worker-c"} {
		worker := Worker{
			Client: connect(t), Prefix: prefix, Name: name, TTL: *ttl,
			Fenced: os.Getenv("SCHEDULER_FENCED") == "1",
			Execute: func(input string) string {
				time.Sleep(5 * time.Second)
				return "booked " + input
			},
		}
		workers.Go(func() {
			if err := worker.Run(ctx); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		})
	}
	workers.Wait()

	for _, job := range jobs {
		results := clientv3.OpGet(prefix+"results/"+job+"/", clientv3.WithPrefix())
		if count := retry(ctx, t, client, results).Get().Count; count != 1 {
			t.Errorf("%s completed %d times", job, count)
		}
	}
}

func connect(t *testing.T) *clientv3.Client {
	endpoints := os.Getenv("ETCD_ENDPOINTS")
	if endpoints == "" {
		t.Fatal("ETCD_ENDPOINTS is not set; run `fated chaos -- go test`")
	}
	config := clientv3.Config{Endpoints: strings.Split(endpoints, ","), Logger: zap.NewNop()}
	client, err := clientv3.New(config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

// retry repeats an idempotent call until it succeeds, because faults also hit the test's own calls.
func retry(ctx context.Context, t *testing.T, kv clientv3.KV, op clientv3.Op) clientv3.OpResponse {
	for {
		call, cancel := context.WithTimeout(ctx, callTimeout)
		reply, err := kv.Do(call, op)
		cancel()
		if err == nil {
			return reply
		}
		if ctx.Err() != nil {
			t.Fatal(err)
		}
		time.Sleep(pollInterval)
	}
}
