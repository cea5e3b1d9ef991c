package main

import (
	"context"
	"fmt"
	"iter"
	"log"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/kubernetes"
	typed "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/tools/cache"

	"orrery.invalid/tests/kubernetes/plane"
)

// Each writer counts in so many ConfigMaps of its own, in each once a second. If it wrote one again before the API
// server's cache had it, that would read it from the store first.
const writesEach = 5

const namespace = "default"

// traffic is writers that count, and an informer that must see every number once.
type traffic struct {
	client *kubernetes.Clientset
	maps   typed.ConfigMapInterface
	stop   context.CancelFunc
	ended  sync.WaitGroup
	// Whether objects may get another version without a change.
	rewrites bool

	// Requests that failed, acknowledged writes that were not there afterwards, events that were lost or
	// repeated, and watches of the informer that ended.
	failed, lost, wrongEvents, relisted atomic.Int64

	mutex        sync.Mutex
	acknowledged []time.Time
	// The last number of each writer, and that which the informer has seen.
	written, seen map[string]int
}

func startTraffic(ctx context.Context, client *kubernetes.Clientset, maps typed.ConfigMapInterface, s *sides) (*traffic, error) {
	t := &traffic{client: client, maps: maps, rewrites: s.prefix != "", written: map[string]int{}, seen: map[string]int{}}
	informer := cache.NewSharedInformer(&cache.ListWatch{
		ListWithContextFunc: func(ctx context.Context, options metav1.ListOptions) (runtime.Object, error) {
			return maps.List(ctx, options)
		},
		WatchFuncWithContext: maps.Watch,
	}, &corev1.ConfigMap{}, 0)
	if err := informer.SetWatchErrorHandler(func(*cache.Reflector, error) { t.relisted.Add(1) }); err != nil {
		return nil, err
	}
	if _, err := informer.AddEventHandler(cache.ResourceEventHandlerFuncs{UpdateFunc: t.sees}); err != nil {
		return nil, err
	}
	go informer.RunWithContext(ctx)
	cache.WaitForCacheSync(ctx.Done(), informer.HasSynced)
	var writing context.Context
	writing, t.stop = context.WithCancel(ctx)
	var counters []*corev1.ConfigMap
	for n := range s.rate - s.nodes/plane.HeartbeatSeconds {
		name := metav1.ObjectMeta{Name: fmt.Sprint("counter-", n)}
		counter, err := maps.Create(ctx, &corev1.ConfigMap{ObjectMeta: name}, metav1.CreateOptions{})
		if err != nil {
			return nil, err
		}
		counters = append(counters, counter)
	}
	for own := range slices.Chunk(counters, writesEach) {
		t.ended.Go(func() {
			for n := range turns(writing) {
				own[n%len(own)] = t.count(ctx, own[n%len(own)])
			}
		})
	}
	return t, nil
}

// turns come by the clock until the writing ends, so those that a switch has held up are made up for.
func turns(writing context.Context) iter.Seq[int] {
	return func(yield func(int) bool) {
		for n, begun := 0, time.Now(); writing.Err() == nil && yield(n); n++ {
			time.Sleep(time.Until(begun.Add(time.Duration(n+1) * time.Second / writesEach)))
		}
	}
}

func number(counter *corev1.ConfigMap) int {
	// None stands for 0.
	number, _ := strconv.Atoi(counter.Data["number"])
	return number
}

func (t *traffic) sees(before, now any) {
	counter := now.(*corev1.ConfigMap)
	if !strings.HasPrefix(counter.Name, "counter-") {
		return
	}
	// The rollback of a prefix writes what has changed once more.
	if step := number(counter) - number(before.(*corev1.ConfigMap)); step != 1 && (step != 0 || !t.rewrites) {
		t.wrongEvents.Add(1)
	}
	t.mutex.Lock()
	defer t.mutex.Unlock()
	t.seen[counter.Name] = number(counter)
}

// count writes the next number on top of the version that was acknowledged last, so a lost one shows at once. It
// returns the version to go on from.
func (t *traffic) count(ctx context.Context, counter *corev1.ConfigMap) *corev1.ConfigMap {
	next := counter.DeepCopy()
	next.Data = map[string]string{"number": strconv.Itoa(number(counter) + 1)}
	written, err := t.maps.Update(ctx, next, metav1.UpdateOptions{})
	if err == nil {
		t.mutex.Lock()
		defer t.mutex.Unlock()
		t.acknowledged, t.written[written.Name] = append(t.acknowledged, time.Now()), number(written)
		return written
	}
	stored, unread := t.maps.Get(ctx, counter.Name, metav1.GetOptions{})
	if t.rewrites && apierrors.IsConflict(err) && unread == nil && number(stored) == number(counter) {
		// At once, as controllers do.
		return t.count(ctx, stored)
	}
	if t.failed.Add(1) <= 3 {
		log.Print("a write has failed: ", err)
	}
	if unread != nil {
		return counter
	}
	t.lost.Add(int64(max(0, number(counter)-number(stored))))
	return stored
}

// longestGap is the longest time without an acknowledged write since a moment, and how many there were.
func (t *traffic) longestGap(since time.Time) (gap time.Duration, writes int) {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	last := since
	for _, at := range t.acknowledged {
		if at.After(since) {
			gap, last, writes = max(gap, at.Sub(last)), at, writes+1
		}
	}
	return max(gap, time.Since(last)), writes
}

// finish ends the writes, and looks for the last ones in the store and at the informer.
func (t *traffic) finish(ctx context.Context) error {
	t.stop()
	t.ended.Wait()
	stored, err := t.maps.List(ctx, metav1.ListOptions{})
	if err != nil {
		return err
	}
	for _, counter := range stored.Items {
		t.lost.Add(int64(max(0, t.written[counter.Name]-number(&counter))))
	}
	return until(ctx, func() error {
		t.mutex.Lock()
		defer t.mutex.Unlock()
		for name, written := range t.written {
			if t.seen[name] < written {
				return fmt.Errorf("the informer has %s at %d of %d", name, t.seen[name], written)
			}
		}
		return nil
	})
}

// metric sums the API server's own counters of a name.
func (t *traffic) metric(ctx context.Context, name string) (sum int64, err error) {
	page, err := t.client.RESTClient().Get().AbsPath("/metrics").DoRaw(ctx)
	for line := range strings.Lines(string(page)) {
		if strings.HasPrefix(line, name+"{") {
			fields := strings.Fields(line)
			value, _ := strconv.ParseFloat(fields[len(fields)-1], 64)
			sum += int64(value)
		}
	}
	return sum, err
}
