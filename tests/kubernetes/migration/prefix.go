package main

import (
	"context"
	"errors"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/kubernetes/scheme"
	typed "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
)

// A custom resource that looks like a ConfigMap, so that the same traffic can write it.
const (
	customPrefix = "/registry/example.org/configmaps"
	definition   = `{"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
"metadata": {"name": "configmaps.example.org"},
"spec": {"group": "example.org", "scope": "Namespaced", "names": {"plural": "configmaps", "kind": "ConfigMap"},
  "versions": [{"name": "v1", "served": true, "storage": true,
    "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]}}`
)

// customMaps defines that resource, and returns once it is served.
func customMaps(ctx context.Context, client *kubernetes.Clientset, config rest.Config) (typed.ConfigMapInterface, error) {
	define := client.RESTClient().Post().AbsPath("/apis/apiextensions.k8s.io/v1/customresourcedefinitions")
	if err := define.SetHeader("Content-Type", runtime.ContentTypeJSON).Body([]byte(definition)).Do(ctx).Error(); err != nil {
		return nil, err
	}
	version, types := schema.GroupVersion{Group: "example.org", Version: "v1"}, runtime.NewScheme()
	types.AddKnownTypes(version, &corev1.ConfigMap{}, &corev1.ConfigMapList{})
	metav1.AddToGroupVersion(types, version)
	// Options become parameters by the scheme of all clients.
	metav1.AddToGroupVersion(scheme.Scheme, version)
	config.GroupVersion, config.APIPath, config.ContentType = &version, "/apis", runtime.ContentTypeJSON
	config.NegotiatedSerializer = serializer.NewCodecFactory(types).WithoutConversion()
	custom, err := rest.RESTClientFor(&config)
	if err != nil {
		return nil, err
	}
	maps := typed.New(custom).ConfigMaps(namespace)
	return maps, until(ctx, func() error { _, err := maps.List(ctx, metav1.ListOptions{}); return err })
}

// measurePrefix moves that kind alone. The API server comes to Orrery for all kinds, since it knows no other way
// for a custom one.
func measurePrefix(ctx context.Context, s *sides) error {
	s.prefix, s.rate, s.nodes = customPrefix, s.rate/5, s.nodes/5
	return moving(ctx, s, func(t *traffic) error {
		longest, err := switchAgainAndAgain(s, t)
		if err = errors.Join(err, t.finish(ctx)); err != nil {
			return err
		}
		s.pauses("prefix:", longest)
		row("prefix: failures, lost writes, wrong events", t.failed.Load()+t.lost.Load()+t.wrongEvents.Load(), "<=", 0, "")
		row("prefix: informer relists", t.relisted.Load(), "<=", 0, "")
		return nil
	})
}
