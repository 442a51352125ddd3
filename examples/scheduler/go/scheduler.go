// Package scheduler distributes jobs over workers, so that each job gets exactly one result.
//
// A worker locks a job, runs it and stores the result. The lock has a lease, so another worker
// takes over the job of one that has crashed. The keys below the prefix are:
//
//	jobs/JOB            input of the job
//	locks/JOB/LEASE     lock
//	results/JOB/WORKER  result
package scheduler

import (
	"context"
	"errors"
	"log"
	"net/url"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	callTimeout  = 5 * time.Second
	pollInterval = 500 * time.Millisecond
)

var errLockLost = errors.New("the lock was lost, so the result is discarded")

// Worker runs one job at a time.
type Worker struct {
	Client *clientv3.Client
	Prefix string
	Name   string
	// TTL is the time in seconds after which the lock of an unreachable worker ends.
	TTL int
	// Fenced selects the correct version of commit.
	Fenced bool
	// Execute computes the result of a job.
	Execute func(input string) string
}

// Run returns when all jobs have a result, or with an error when the context ends.
func (w *Worker) Run(ctx context.Context) error {
	for ctx.Err() == nil {
		err := w.runSession(ctx)
		if err == nil {
			return nil
		}
		log.Printf("%s starts a new session: %v", w.Name, err)
		time.Sleep(pollInterval)
	}
	return ctx.Err()
}

// runSession runs jobs under one lease. After an error, the end of the lease releases the locks.
func (w *Worker) runSession(ctx context.Context) error {
	call, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	jobs, err := w.Client.Get(call, w.Prefix+"jobs/", clientv3.WithPrefix())
	if err != nil {
		return err
	}
	lease, err := w.Client.Grant(call, int64(w.TTL))
	if err != nil {
		return err
	}
	session, err := concurrency.NewSession(
		w.Client, concurrency.WithLease(lease.ID), concurrency.WithTTL(w.TTL))
	if err != nil {
		return err
	}
	defer session.Close()

	for queue := jobs.Kvs; len(queue) > 0; queue = queue[1:] {
		job := queue[0]
		// Without escapes, the keys of the job "a/b" would count as those of the job "a".
		name := url.PathEscape(strings.TrimPrefix(string(job.Key), w.Prefix+"jobs/"))
		err := w.runJob(ctx, session, name, string(job.Value))
		if errors.Is(err, concurrency.ErrLocked) {
			queue = append(queue, job)
			time.Sleep(pollInterval)
		} else if err != nil {
			return err
		}
	}
	return nil
}

// runJob locks a job, and runs it unless it has a result.
func (w *Worker) runJob(ctx context.Context, s *concurrency.Session, job, input string) error {
	call, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	lock := concurrency.NewMutex(s, w.Prefix+"locks/"+job)
	if err := lock.TryLock(call); err != nil {
		return err
	}
	results := w.Prefix + "results/" + job + "/"
	found, err := w.Client.Get(call, results, clientv3.WithPrefix())
	if err != nil {
		return err
	}
	if found.Count > 0 {
		return lock.Unlock(call)
	}

	result := w.Execute(input)

	call, cancel = context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if err := w.commit(call, lock, results+w.Name, result); err != nil {
		return err
	}
	return lock.Unlock(call)
}

// commit stores the result of a job.
func (w *Worker) commit(ctx context.Context, lock *concurrency.Mutex, key, result string) error {
	if !w.Fenced {
		// The bug: the lease may have ended during the job, and another worker may hold the lock.
		_, err := w.Client.Put(ctx, key, result)
		return err
	}
	// The fix: the store checks the lock and writes the result in one step.
	reply, err := w.Client.Txn(ctx).If(lock.IsOwner()).Then(clientv3.OpPut(key, result)).Commit()
	if err == nil && !reply.Succeeded {
		return errLockLost
	}
	return err
}
