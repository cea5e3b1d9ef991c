package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"maps"
	"os/exec"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"

	"orrery.invalid/tests/kubernetes/plane"
)

const objectCount = 1000

// undo has kubectl delete a namespace twice, and brings it back from the history and from the backup.
func (s scene) undo(ctx context.Context) error {
	flags, err := s.backupFlags("")
	c, unready := s.prepare("store", 3)
	if err = errors.Join(err, unready); err != nil {
		return err
	}
	defer c.end()
	if err := c.Start(flags...); err != nil {
		return err
	}
	p, err := plane.Start(ctx, plane.Config{Binaries: s.binaries, Home: s.home, APIServers: 1, Storage: plane.Storage{Endpoints: c.Endpoints()}})
	if err != nil {
		return err
	}
	defer p.Stop()
	client, err := p.Clientset(0)
	if err != nil {
		return err
	}
	if err := errors.Join(fillNamespace(ctx, client, "shop", objectCount), fillNamespace(ctx, client, "shopping", 10)); err != nil {
		return err
	}
	time.Sleep(3 * time.Second)
	before, err := seen(ctx, client, "shop")
	if err != nil {
		return err
	}
	then, touched := time.Now().UTC().Format(time.RFC3339Nano), 0
	for _, from := range []struct {
		name   string
		target int
	}{{"history", 1}, {"the backup", 30}} {
		remove := exec.CommandContext(ctx, p.Kubectl(), "--kubeconfig="+p.APIServers[0].Kubeconfig, "--cache-dir="+s.home, "delete", "namespace", "shop")
		if output, err := remove.CombinedOutput(); err != nil {
			return fmt.Errorf("kubectl: %w: %s", err, output)
		}
		deleted, err := c.client.Get(ctx, "/registry/namespaces/shop")
		if err == nil && from.name != "history" {
			_, err = c.client.Compact(ctx, deleted.Header.Revision)
		}
		if err != nil || deleted.Count > 0 {
			return fmt.Errorf("the namespace is not gone: %v", err)
		}
		begun := time.Now()
		said, err := c.Tool(flags...).Do("undo", "--namespace=shop", "--to="+then, "-y")
		took := time.Since(begun)
		if err != nil || strings.Contains(said, "(from the backup)") != (from.name != "history") {
			return fmt.Errorf("undo from %s: %v\n%s", from.name, err, said)
		}
		// Time for controllers to collect what they should not.
		time.Sleep(5 * time.Second)
		if after, err := seen(ctx, client, "shop"); err != nil || !maps.Equal(before, after) {
			return fmt.Errorf("the API server has %d of %d objects as they were: %v", len(after), len(before), err)
		}
		others, err := c.touchedOutside(ctx, deleted.Header.Revision)
		if err != nil {
			return err
		}
		touched += others
		row(fmt.Sprintf("undo of a namespace with %d objects, from %s", objectCount, from.name), took, "<", from.target, "s")
	}
	row("undo: unrelated keys modified", touched, "<=", 0, "")
	return nil
}

func fillNamespace(ctx context.Context, client *kubernetes.Clientset, name string, count int) error {
	core := client.CoreV1()
	_, err := core.Namespaces().Create(ctx, &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: name}}, metav1.CreateOptions{})
	var owners []metav1.OwnerReference
	for n := 0; n < count && err == nil; n++ {
		meta := metav1.ObjectMeta{Name: fmt.Sprint("object-", n), OwnerReferences: owners}
		if n%2 == 1 {
			secret := &corev1.Secret{ObjectMeta: meta, StringData: map[string]string{"n": meta.Name}}
			_, err = core.Secrets(name).Create(ctx, secret, metav1.CreateOptions{})
			continue
		}
		// Each owns the next, which the garbage collector takes if it comes back first.
		owner := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: meta.Name}, Data: map[string]string{"n": strings.Repeat("v", 1000)}}
		if owner, err = core.ConfigMaps(name).Create(ctx, owner, metav1.CreateOptions{}); err == nil {
			owners = []metav1.OwnerReference{{APIVersion: "v1", Kind: "ConfigMap", Name: owner.Name, UID: owner.UID}}
		}
	}
	return err
}

// seen is what an API server has of a namespace, by the objects' ids.
func seen(ctx context.Context, client *kubernetes.Clientset, name string) (map[string]string, error) {
	namespace, err := client.CoreV1().Namespaces().Get(ctx, name, metav1.GetOptions{})
	configs, unlisted := client.CoreV1().ConfigMaps(name).List(ctx, metav1.ListOptions{})
	secrets, hidden := client.CoreV1().Secrets(name).List(ctx, metav1.ListOptions{})
	if err = errors.Join(err, unlisted, hidden); err != nil {
		return nil, err
	}
	all := map[string]string{string(namespace.UID): string(namespace.Status.Phase)}
	for _, object := range configs.Items {
		all[string(object.UID)] = fmt.Sprint(object.Data)
	}
	for _, object := range secrets.Items {
		all[string(object.UID)] = fmt.Sprint(object.Data)
	}
	return all, nil
}

// touchedOutside counts the changes since a revision that are neither of the namespace nor the control plane's heartbeats.
func (s *store) touchedOutside(ctx context.Context, after int64) (count int, err error) {
	ctx, done := context.WithCancel(ctx)
	defer done()
	last, err := s.client.Put(ctx, "/registry/leases/end", "")
	if err != nil {
		return 0, err
	}
	for changes := range s.client.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(after+1)) {
		for _, event := range changes.Events {
			key := string(event.Kv.Key)
			if event.Kv.ModRevision == last.Header.Revision {
				return count, nil
			}
			if !strings.Contains(key+"/", "/shop/") && !strings.Contains(key, "leases/") {
				log.Print("touched: ", key)
				count++
			}
		}
	}
	return 0, errors.New("the watch has ended")
}
