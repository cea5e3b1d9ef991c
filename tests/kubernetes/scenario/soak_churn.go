package main

import (
	"context"
	"slices"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

const (
	churnPause = 500 * time.Millisecond
	// The number of deletions for which one list of pods is used.
	churnBatch = 20
)

// churn deletes the Deployment's oldest running pods, which the controllers replace, schedule and start.
func (s *soak) churn(ctx context.Context) {
	for turn := 0; ctx.Err() == nil; turn++ {
		for _, pod := range s.oldestPods(ctx, turn) {
			_, err := s.try(ctx, turn, func(ctx context.Context, server int) error {
				return s.clients[server].CoreV1().Pods(pod.Namespace).Delete(ctx, pod.Name, metav1.DeleteOptions{})
			})
			switch {
			case err == nil:
				s.deletedPods++
			case ctx.Err() != nil:
				return
			case !apierrors.IsNotFound(err):
				s.violated("deleting the pod %s: %v", pod.Name, err)
			}
			pause(ctx, churnPause)
		}
		pause(ctx, churnPause)
	}
}

func (s *soak) oldestPods(ctx context.Context, server int) []corev1.Pod {
	var list *corev1.PodList
	_, err := s.try(ctx, server, func(ctx context.Context, server int) (err error) {
		list, err = s.clients[server].CoreV1().Pods(s.in("web")).List(ctx, metav1.ListOptions{})
		return err
	})
	if err != nil {
		if ctx.Err() == nil {
			s.violated("listing pods: %v", err)
		}
		return nil
	}
	pods := slices.DeleteFunc(list.Items, func(pod corev1.Pod) bool {
		return pod.Status.Phase != corev1.PodRunning || pod.DeletionTimestamp != nil
	})
	slices.SortFunc(pods, func(a, b corev1.Pod) int { return a.CreationTimestamp.Compare(b.CreationTimestamp.Time) })
	return pods[:min(len(pods), churnBatch)]
}
