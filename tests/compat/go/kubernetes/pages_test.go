package etcd3

import (
	"fmt"
	"strings"
	"testing"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apiserver/pkg/apis/example"
	"k8s.io/apiserver/pkg/features"
	"k8s.io/apiserver/pkg/storage"
	utilfeature "k8s.io/apiserver/pkg/util/feature"
	featuregatetesting "k8s.io/component-base/featuregate/testing"
)

// Paginated lists must work when a page spans several messages or ends at a message boundary.
func TestPagesOfLongObjects(t *testing.T) {
	for _, size := range []struct{ objects, bytes int }{{8, 300_000}, {200, 4_000}} {
		for _, rangeStream := range []bool{false, true} {
			t.Run(fmt.Sprintf("%d B rangeStream=%v", size.bytes, rangeStream), func(t *testing.T) {
				gate := utilfeature.DefaultFeatureGate
				featuregatetesting.SetFeatureGateDuringTest(t, gate, features.EtcdRangeStream, rangeStream)
				resetFeatureSupportCheckerDuringTest(t)
				ctx, store, _ := testSetup(t)
				note := map[string]string{"note": strings.Repeat("x", size.bytes)}
				for i := range size.objects {
					meta := metav1.ObjectMeta{Name: fmt.Sprintf("p%03d", i), Namespace: "pages", Annotations: note}
					pod := &example.Pod{ObjectMeta: meta}
					if err := store.Create(ctx, "/pods/pages/"+meta.Name, pod, &example.Pod{}, 0); err != nil {
						t.Fatal(err)
					}
				}
				for limit := 1; limit <= size.objects+1; limit += 1 + size.objects/20 {
					options := storage.ListOptions{Recursive: true, Predicate: storage.SelectionPredicate{
						Label: labels.Everything(), Field: fields.Everything(), Limit: int64(limit),
					}}
					seen := 0
					for {
						page := &example.PodList{}
						if err := store.GetList(ctx, "/pods/", options, page); err != nil {
							t.Fatalf("limit %d after %d objects: %v", limit, seen, err)
						}
						for _, pod := range page.Items {
							if want := fmt.Sprintf("p%03d", seen); pod.Name != want {
								t.Fatalf("limit %d: %s instead of %s", limit, pod.Name, want)
							}
							seen++
						}
						if options.Predicate.Continue = page.Continue; page.Continue == "" {
							break
						}
					}
					if seen != size.objects {
						t.Errorf("limit %d: %d objects of %d", limit, seen, size.objects)
					}
				}
			})
		}
	}
}
