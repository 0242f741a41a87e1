// Starts several instances of controller-runtime's envtest at once, as parallel test packages do.
package envtest

import (
	"fmt"
	"testing"

	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
)

func TestFourEnvironments(t *testing.T) {
	for i := range 4 {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			t.Parallel()
			must := func(err error) {
				t.Helper()
				if err != nil {
					t.Fatal(err)
				}
			}
			environment := &envtest.Environment{}
			config, err := environment.Start()
			must(err)
			defer func() { must(environment.Stop()) }()

			// Each environment creates the same name, which would fail in a shared store.
			maps := kubernetes.NewForConfigOrDie(config).CoreV1().ConfigMaps("default")
			object := &core.ConfigMap{ObjectMeta: meta.ObjectMeta{Name: "example"}}
			created, err := maps.Create(t.Context(), object, meta.CreateOptions{})
			must(err)
			watch, err := maps.Watch(t.Context(), meta.ListOptions{ResourceVersion: created.ResourceVersion})
			must(err)
			defer watch.Stop()
			must(maps.Delete(t.Context(), "example", meta.DeleteOptions{}))
			if event := <-watch.ResultChan(); event.Type != "DELETED" {
				t.Fatalf("unexpected event %v", event)
			}
		})
	}
}
