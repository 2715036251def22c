// A job queue with delays, retries and dead letters. A job runs at least once, so it must be safe to repeat.
//
// The key of a job starts with its due time. A worker claims a job by moving it to the end of a lease, so the job of a
// dead worker becomes due again. The clocks of the workers must differ by much less than the lease.

package fulcrum_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"strconv"
	"time"
	"uuid"

	"fulcrum.example/fulcrum"
)

const (
	jobLease    = 30 * time.Second       // a job that takes longer runs again
	jobBackoff  = 100 * time.Millisecond // before the first retry; it doubles with each further one
	jobAttempts = 3
	deadLetter  = time.Duration(-1) // in place of a delay
)

var (
	jobsPrefix = fulcrum.Key("job", fulcrum.Partition("mail")) // one group holds the queue, so a claim takes one round
	deadPrefix = fulcrum.Key("dead", fulcrum.Partition("mail"))
)

type Job struct {
	Payload  string  `json:"payload"`
	Attempts int     `json:"attempts"`
	Error    *string `json:"error"`
}

type Queue struct {
	db   *fulcrum.Client
	jobs *fulcrum.Keyspace[Job]
}

func (q Queue) schedule(tx *fulcrum.Tx, job Job, delay time.Duration) (string, error) {
	key := jobsPrefix + fulcrum.Key(time.Now().Add(delay), fulcrum.UUID(uuid.New()))
	return key, q.jobs.In(tx).Put(key, job)
}

// Submit joins the caller's transaction, so the job exists only if that commits.
func (q Queue) Submit(tx *fulcrum.Tx, payload string, delay time.Duration) error {
	_, err := q.schedule(tx, Job{Payload: payload}, delay)
	return err
}

// move returns the job's new key. It fails with ErrConditionFailed if another worker was first.
func (q Queue) move(ctx context.Context, key string, job Job, delay time.Duration) (moved string, err error) {
	err = q.db.Transact(ctx, func(_ context.Context, tx *fulcrum.Tx) (err error) {
		q.jobs.In(tx).Require(key, fulcrum.IfExists())
		q.jobs.In(tx).Delete(key)
		if delay == deadLetter {
			return q.jobs.In(tx).Append(deadPrefix, job)
		}
		moved, err = q.schedule(tx, job, delay)
		return err
	})
	return moved, err
}

// waitForChange returns when the first job is due, or when the queue changes.
func (q Queue) waitForChange(ctx context.Context) error {
	watch, err := q.jobs.Watch(ctx, fulcrum.WatchOptions{Prefix: jobsPrefix}) // before the scan, so it misses no submit
	if err != nil {
		return err
	}
	defer watch.Close()
	for first, err := range q.jobs.Scan(ctx, fulcrum.Range{Prefix: jobsPrefix, Limit: 1}) {
		if err != nil {
			return err
		}
		parts, _ := first.Parts()
		defer time.AfterFunc(time.Until(parts[2].(time.Time)), watch.Close).Stop()
	}
	for _, err := range watch.Events() {
		return err
	}
	return nil
}

func (q Queue) claim(ctx context.Context, lease time.Duration) (key string, job Job, err error) {
	for err == nil || errors.Is(err, fulcrum.ErrConditionFailed) {
		var due []fulcrum.Entry[Job]
		untilNow := fulcrum.Range{Prefix: jobsPrefix, End: jobsPrefix + fulcrum.Key(time.Now()), Limit: 32}
		for entry, err := range q.jobs.Scan(ctx, untilNow) {
			if err != nil {
				return "", Job{}, err
			}
			due = append(due, entry)
		}
		if len(due) == 0 {
			err = q.waitForChange(ctx)
			continue
		}

		entry := due[rand.N(len(due))] // workers that all took the first job would collide
		if job = entry.Value; job.Attempts >= jobAttempts {
			job.Error = new("the lease expired")
			_, err = q.move(ctx, entry.Key, job, deadLetter)
			continue
		}
		job.Attempts++
		if key, err = q.move(ctx, entry.Key, job, lease); err == nil {
			return key, job, nil
		}
	}
	return "", Job{}, err
}

// Work waits for a job, and makes one attempt. Each worker calls this in a loop.
func (q Queue) Work(ctx context.Context, handle func(payload string) error) error {
	key, job, err := q.claim(ctx, jobLease)
	if err != nil {
		return err
	}
	if failure := handle(job.Payload); failure == nil {
		_, err = q.jobs.Delete(ctx, key, fulcrum.IfExists())
	} else {
		delay := jobBackoff << (job.Attempts - 1)
		if job.Attempts == jobAttempts {
			delay = deadLetter
		}
		job.Error = new(failure.Error())
		_, err = q.move(ctx, key, job, delay)
	}
	if errors.Is(err, fulcrum.ErrConditionFailed) {
		return nil // the lease has expired, and another worker has the job
	}
	return err
}

func Example_jobQueue() {
	jobs, err := db.EnsureKeyspace(ctx, "jobs", nil)
	if err != nil {
		log.Fatal(err)
	}
	queue := Queue{db, fulcrum.Typed(jobs, fulcrum.JSON[Job]())}

	err = db.Transact(ctx, func(_ context.Context, tx *fulcrum.Tx) error {
		return errors.Join(queue.Submit(tx, "7", 200*time.Millisecond), queue.Submit(tx, "tea", 0)) // Atoi fails on tea
	})
	sum := 0
	for run := 0; err == nil && run < 1+jobAttempts; run++ {
		err = queue.Work(ctx, func(payload string) error {
			number, err := strconv.Atoi(payload)
			sum += number
			return err
		})
	}
	fmt.Println(sum, err)
	for dead, err := range queue.jobs.Scan(ctx, fulcrum.Range{Prefix: deadPrefix}) {
		fmt.Println(dead.Value.Payload, dead.Value.Attempts, err)
	}
	// Output:
	// 7 <nil>
	// tea 3 <nil>
}
