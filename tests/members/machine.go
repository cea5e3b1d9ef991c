package members

import (
	"cmp"
	"fmt"
	"os"
	"slices"
	"sync/atomic"
	"time"
)

// How often the machine is tried.
const probeEvery = 20 * time.Millisecond

// WatchMachine tells what a program that does not ask the store has had to wait for while something happened: the
// end of a sleep, and a synced write to a file in a directory. That tells a stall of the store from one of all here.
func WatchMachine(dir string, meanwhile func()) string {
	var hasEnded atomic.Bool
	told := make(chan string)
	go func() { told <- probe(dir, &hasEnded) }()
	meanwhile()
	hasEnded.Store(true)
	return <-told
}

func probe(dir string, hasEnded *atomic.Bool) string {
	file, err := os.CreateTemp(dir, "probe")
	if err != nil {
		return fmt.Sprint("the disk cannot be tried: ", err)
	}
	defer file.Close()
	var late, synced []time.Duration
	for len(late) == 0 || !hasEnded.Load() {
		due := time.Now().Add(probeEvery)
		time.Sleep(probeEvery)
		woken := time.Now()
		_, err := file.WriteAt([]byte{1}, 0)
		if err = cmp.Or(err, file.Sync()); err != nil {
			return fmt.Sprint("the disk cannot be tried: ", err)
		}
		late, synced = append(late, woken.Sub(due)), append(synced, time.Since(woken))
	}
	return fmt.Sprintf("a sleep ended late by %s, a synced write took %s", Tail(late), Tail(synced))
}

// Tail tells the p99 and the longest of some times.
func Tail(all []time.Duration) string {
	const fine = 100 * time.Microsecond
	return fmt.Sprintf("%v (p99) and %v at most", P99(all).Round(fine), slices.Max(all).Round(fine))
}
