package main

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// inSession repeats the work with a new session until it succeeds.
func inSession(c *clientv3.Client, ttl int, work func(*concurrency.Session) error) {
	retry(func() (any, error) {
		session, err := concurrency.NewSession(c, concurrency.WithTTL(ttl))
		if err != nil {
			return nil, err
		}
		defer retry(func() (any, error) {
			session.Orphan()
			_, err := c.Revoke(ctx, session.Lease())
			if ttl, _ := c.TimeToLive(ctx, session.Lease()); ttl != nil && ttl.TTL < 0 {
				return nil, nil
			}
			return nil, err
		})
		return nil, work(session)
	})
}

// lockedCounter increments under a mutex. Bug: the write has no condition, or only a check before it.
func lockedCounter(ttl int, checks bool) {
	key := root + "orders/count"
	jobs := workers(func(c *clientv3.Client, job string) {
		inSession(c, ttl, func(session *concurrency.Session) error {
			mutex := concurrency.NewMutex(session, root+"orders/lock")
			if err := mutex.Lock(ctx); err != nil {
				return err
			}
			count, _ := number(c, key)
			next, done := strconv.Itoa(count+1), root+"done/"+job
			switch {
			case fixed:
				write := []clientv3.Op{clientv3.OpPut(key, next), clientv3.OpPut(done, "")}
				result, err := c.Txn(ctx).If(mutex.IsOwner(), absent(done)).Then(write...).Commit()
				if err != nil || !result.Succeeded && get(c, done).Count == 0 {
					return concurrency.ErrSessionExpired
				}
				// This write needs no lock.
				put(c, root+"status/last-job", job)
			case checks && get(c, mutex.Key()).Count == 0:
				return concurrency.ErrSessionExpired
			default:
				put(c, key, next)
			}
			_ = mutex.Unlock(ctx)
			return nil
		})
	})
	count, _ := number(connect(), key)
	expect(count, jobs)
}

// election lets each leader publish its term. Bug: a deposed leader overwrites its successor.
func election() {
	key := root + "assignment"
	var newest int64
	var guard sync.Mutex
	workers(func(c *clientv3.Client, job string) {
		inSession(c, 5, func(session *concurrency.Session) error {
			leader := concurrency.NewElection(session, root+"leader")
			if err := leader.Campaign(ctx, job); err != nil {
				return err
			}
			txn := c.Txn(ctx)
			if fixed {
				txn = txn.If(clientv3.Compare(clientv3.CreateRevision(leader.Key()), "=", leader.Rev()))
			}
			result, err := txn.Then(clientv3.OpPut(key, fmt.Sprint(leader.Rev()))).Commit()
			if err == nil && result.Succeeded {
				guard.Lock()
				defer guard.Unlock()
				// The next leader starts after this point, unless the lease has expired.
				term, _ := number(c, key)
				expect(int64(term) >= newest, true)
				newest = max(newest, leader.Rev())
			}
			return err
		})
	})
}

// registration announces a service. Bug: the end of the keep-alive channel is ignored.
func registration() {
	c, key := connect(), root+"services/api"
	register := func() <-chan *clientv3.LeaseKeepAliveResponse {
		return retry(func() (<-chan *clientv3.LeaseKeepAliveResponse, error) {
			lease, err := c.Grant(ctx, 10)
			if err != nil {
				return nil, err
			}
			if _, err := c.Put(ctx, key, "host:80", clientv3.WithLease(lease.ID)); err != nil {
				return nil, err
			}
			return c.KeepAlive(ctx, lease.ID)
		})
	}
	renewals := register()
	go func() {
		for {
			for range renewals {
			}
			if !fixed {
				return
			}
			renewals = register()
		}
	}()
	time.Sleep(200 * time.Millisecond)
	observer := connect()
	eventually("1", func() string { return fmt.Sprint(get(observer, key).Count) })
}

// compareSwap increments without a lock. Bug: an error counts as a conflict.
func compareSwap() {
	key := root + "orders/count"
	jobs := workers(func(c *clientv3.Client, job string) {
		for done := root + "done/" + job; !fixed || get(c, done).Count == 0; {
			count, revision := number(c, key)
			conditions := []clientv3.Cmp{clientv3.Compare(clientv3.ModRevision(key), "=", revision)}
			writes := []clientv3.Op{clientv3.OpPut(key, strconv.Itoa(count+1))}
			if fixed {
				conditions, writes = append(conditions, absent(done)), append(writes, clientv3.OpPut(done, ""))
			}
			if result, err := c.Txn(ctx).If(conditions...).Then(writes...).Commit(); err == nil && result.Succeeded {
				return
			}
		}
	})
	count, _ := number(connect(), key)
	expect(count, jobs)
}

// transfers moves money in transactions of the STM. Bug: a failed transfer is simply repeated.
func transfers() {
	jobs := workers(func(c *clientv3.Client, job string) {
		retry(func() (*clientv3.TxnResponse, error) {
			return concurrency.NewSTM(c, func(stm concurrency.STM) error {
				if fixed {
					if stm.Get(root+"done/"+job) != "" {
						return nil
					}
					stm.Put(root+"done/"+job, "yes")
				}
				for account, amount := range map[string]int{"accounts/ann": -5, "accounts/bob": 5} {
					balance, _ := strconv.Atoi(stm.Get(root + account))
					stm.Put(root+account, strconv.Itoa(balance+amount))
				}
				return nil
			})
		})
	})
	balance, _ := number(connect(), root+"accounts/bob")
	expect(balance, 5*jobs)
}

// enqueue adds jobs to a queue. Bug: each attempt has a new key.
func enqueue() {
	jobs := workers(func(c *clientv3.Client, job string) {
		retry(func() (*clientv3.TxnResponse, error) {
			key := fmt.Sprint(root, "queue/", time.Now().UnixNano())
			if fixed {
				key = root + "queue/" + job
			}
			return c.Txn(ctx).If(absent(key)).Then(clientv3.OpPut(key, "job "+job)).Commit()
		})
	})
	expect(get(connect(), root+"queue/", clientv3.WithPrefix()).Count, int64(jobs))
}

// mirror handles each job once. Bugs: it skips a compaction, ends with its watch, resumes at the
// last event, or starts its first watch without the revision of its read.
func mirror(bug string) {
	if fixed {
		bug = ""
	}
	c, prefix := connect(), root+"jobs/"
	var handled []string
	var guard sync.Mutex
	handle := func(job []byte) {
		guard.Lock()
		defer guard.Unlock()
		handled = append(handled, string(job))
	}
	var last int64
	list := func() {
		all := get(c, prefix, clientv3.WithPrefix(), clientv3.WithMinModRev(last+1))
		for _, kv := range all.Kvs {
			handle(kv.Value)
		}
		last = all.Header.Revision
	}
	follow := func(start int64) {
		watch, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
		defer cancel()
		for response := range c.Watch(watch, prefix, clientv3.WithPrefix(), clientv3.WithRev(start)) {
			for _, event := range response.Events {
				handle(event.Kv.Value)
				last = event.Kv.ModRevision
			}
			if response.CompactRevision != 0 && bug == "skip" {
				last = response.CompactRevision - 1
			} else if response.CompactRevision != 0 && bug != "end" {
				list()
			}
		}
	}
	list()
	go func() {
		if bug == "late" {
			follow(0)
		} else {
			follow(last + 1)
		}
		for ; bug != "end"; time.Sleep(20 * time.Millisecond) {
			if bug == "early" {
				follow(last)
			} else {
				follow(last + 1)
			}
		}
	}()
	producer := connect()
	time.Sleep(300 * time.Millisecond)
	for job := range 8 {
		key := fmt.Sprint(prefix, job)
		retry(func() (*clientv3.TxnResponse, error) {
			return producer.Txn(ctx).If(absent(key)).Then(clientv3.OpPut(key, fmt.Sprint(job))).Commit()
		})
		time.Sleep(10 * time.Millisecond)
	}
	eventually("[0 1 2 3 4 5 6 7]", func() string {
		guard.Lock()
		defer guard.Unlock()
		return fmt.Sprint(slices.Sorted(slices.Values(handled)))
	})
}
