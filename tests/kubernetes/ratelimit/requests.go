package main

import (
	"encoding/binary"
	"log"
	"math/rand/v2"
	"runtime"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"
)

// spareTheCores makes this process collect seldom and spin never, until the result is called.
func spareTheCores() (end func()) {
	cores, percent := runtime.GOMAXPROCS(1), debug.SetGCPercent(800)
	return func() { runtime.GOMAXPROCS(cores); debug.SetGCPercent(percent) }
}

// value has so many random bytes, a multiple of 8.
func value(length int) []byte {
	bytes := make([]byte, length+7)
	for at := 0; at < length; at += 8 {
		binary.LittleEndian.PutUint64(bytes[at:], rand.Uint64())
	}
	return bytes[:length]
}

// failures counts the requests that have failed, and logs the first.
type failures struct{ failed atomic.Int64 }

func (f *failures) count(err error) {
	if err != nil && f.failed.Add(1) <= 3 {
		log.Print("a request has failed: ", err)
	}
}

// paced returns how long each request has taken from when it was due.
func (f *failures) paced(rate float64, lasting time.Duration, request func(n int) error) []time.Duration {
	took, begun := make([]time.Duration, int(lasting.Seconds()*rate)), time.Now()
	var all sync.WaitGroup
	for n := range took {
		due := begun.Add(time.Duration(float64(n) / rate * float64(time.Second)))
		time.Sleep(time.Until(due))
		all.Go(func() { f.count(request(n)); took[n] = time.Since(due) })
	}
	all.Wait()
	return took
}
