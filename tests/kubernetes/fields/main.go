// Fields prints the numbers and names of the fields of Kubernetes' stable kinds, as src/values/src/protobuf.rs reads
// them.
package main

import (
	"fmt"
	"maps"
	"path"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/client-go/kubernetes/scheme"
)

var special = map[reflect.Type]string{
	reflect.TypeFor[metav1.Time](): "t", reflect.TypeFor[metav1.MicroTime](): "t", reflect.TypeFor[[]byte](): "x",
	reflect.TypeFor[resource.Quantity](): "q", reflect.TypeFor[intstr.IntOrString](): "n",
}

// messages has the fields of each message.
type messages map[string]string

func main() {
	all, stable := messages{}, regexp.MustCompile(`^v\d+$`)
	for name, kind := range scheme.Scheme.AllKnownTypes() {
		if _, isStored := kind.FieldByName("ObjectMeta"); isStored && stable.MatchString(name.Version) {
			all.add(name.GroupVersion().String()+"/"+name.Kind, kind)
		}
	}
	all["Object"] = " 1:metadata:" + all.typeOf(reflect.TypeFor[metav1.ObjectMeta]())
	for _, name := range slices.Sorted(maps.Keys(all)) {
		fmt.Println(name + all[name])
	}
}

func (m messages) add(name string, message reflect.Type) {
	if _, isKnown := m[name]; isKnown {
		return
	}
	m[name] = ""
	for field := range message.Fields() {
		if tag := strings.Split(field.Tag.Get("protobuf"), ","); len(tag) > 1 {
			shown, _, _ := strings.Cut(field.Tag.Get("json"), ",")
			kind := m.typeOf(field.Type)
			m[name] += fmt.Sprintf(" %s:%s:%s", tag[1], shown, kind)
		}
	}
}

func (m messages) typeOf(of reflect.Type) string {
	if letter, isSpecial := special[of]; isSpecial {
		return letter
	}
	switch of.Kind() {
	case reflect.Pointer:
		return m.evenIfZero(of.Elem())
	case reflect.Slice:
		return "[]" + m.evenIfZero(of.Elem())
	case reflect.Map:
		return "{}" + m.typeOf(of.Elem())
	case reflect.Struct:
		name := path.Base(path.Dir(of.PkgPath())) + "." + path.Base(of.PkgPath()) + "." + of.Name()
		name = strings.TrimPrefix(strings.Replace(name, ".v1.", ".", 1), "core.")
		m.add(name, of)
		return name
	case reflect.String:
		return "s"
	case reflect.Bool:
		return "b"
	default:
		return "i"
	}
}

func (m messages) evenIfZero(of reflect.Type) string {
	kind := m.typeOf(of)
	if kind == "i" || kind == "b" {
		return strings.ToUpper(kind)
	}
	return kind
}
