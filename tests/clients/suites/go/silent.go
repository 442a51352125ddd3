package main

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"
)

// leaveSilentMember suspends the member that serves a watch, and writes until another serves it.
func leaveSilentMember(c check) {
	var member atomic.Uint64
	go func() {
		for c.ctx.Err() == nil {
			for response := range c.client.Watch(c.ctx, c.dir) {
				if len(response.Events) > 0 {
					member.Store(response.Header.MemberId)
				}
			}
			time.Sleep(20 * time.Millisecond)
		}
	}()
	writeWhileServedBy := func(id uint64) {
		for written := false; !written || member.Load() == id; time.Sleep(200 * time.Millisecond) {
			must(c.ctx.Err())
			ctx, cancel := context.WithTimeout(c.ctx, 2*time.Second)
			_, err := c.client.Put(ctx, c.dir, "1")
			cancel()
			written = err == nil
		}
	}
	writeWhileServedBy(0)
	silent := member.Load()
	c.tell(fmt.Sprint("suspend ", silent), "suspended")
	writeWhileServedBy(silent)
}
