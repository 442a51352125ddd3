package main

import (
	"fmt"
	"strconv"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/watch"
)

// next waits for an event. ok is false if the watch has ended.
func (c check) next(of watch.Interface) (kind watch.EventType, object *unstructured.Unstructured, ok bool) {
	select {
	case event, open := <-of.ResultChan():
		if !open {
			return "", nil, false
		}
		object, is := event.Object.(*unstructured.Unstructured)
		if !is {
			fail("the watch says %s: %v", event.Type, event.Object)
		}
		return event.Type, object, true
	case <-c.ctx.Done():
		fail("the watch said nothing more")
		return "", nil, false
	}
}

// revision returns the store's revision, which the API server uses as the version of a resource.
func revision(of interface{ GetResourceVersion() string }) int64 {
	return have(strconv.ParseInt(of.GetResourceVersion(), 10, 64))
}

func (s *suite) watches() {
	s.check("watch/events", func(c check) {
		from := have(c.widgets(c.other).List(c.ctx, metav1.ListOptions{})).GetResourceVersion()
		watched := have(c.widgets(c.other).Watch(c.ctx, metav1.ListOptions{ResourceVersion: from}))
		defer watched.Stop()
		made := c.create("a", 1)
		set(made, 2, "spec", "size")
		changed := have(c.widgets(c.one).Update(c.ctx, made, metav1.UpdateOptions{}))
		must(c.widgets(c.one).Delete(c.ctx, "a", metav1.DeleteOptions{}))
		last := int64(0)
		for _, want := range []watch.EventType{watch.Added, watch.Modified, watch.Deleted} {
			kind, object, _ := c.next(watched)
			equal("the event", kind, want)
			if now := revision(object); now <= last {
				fail("%s has the revision %d behind %d", kind, now, last)
			} else {
				last = now
			}
		}
		if last <= revision(changed) {
			fail("the delete has the revision %d, and the update before it %d", last, revision(changed))
		}
	})
	s.check("watch/streamed-list", streamedList)
	s.check("watch/bookmarks", bookmarks)
}

// streamedList reads the existing objects and later events with one watch, as controllers do since
// 1.34.
func streamedList(c check) {
	for number := range 30 {
		c.create(fmt.Sprintf("s-%02d", number), 1)
	}
	all := true
	watched, err := c.widgets(c.other).Watch(c.ctx, metav1.ListOptions{
		SendInitialEvents: &all, ResourceVersionMatch: metav1.ResourceVersionMatchNotOlderThan,
		AllowWatchBookmarks: true,
	})
	must(err)
	defer watched.Stop()
	for number := range 30 {
		kind, object, _ := c.next(watched)
		equal("an initial event", kind, watch.Added)
		equal("its object", object.GetName(), fmt.Sprintf("s-%02d", number))
	}
	kind, object, _ := c.next(watched)
	equal("the event behind the initial ones", kind, watch.Bookmark)
	equal("its mark", object.GetAnnotations()[metav1.InitialEventsAnnotationKey], "true")
	c.create("s-30", 1)
	_, object, _ = c.next(watched)
	equal("what comes then", object.GetName(), "s-30")
}

// bookmarks checks that a watch without events receives the store's current revision, from which it
// can restart. The API server learns this revision from the store's progress notifications.
func bookmarks(c check) {
	quiet := c
	quiet.namespace = "nobody-writes-here"
	other := c.create("elsewhere", 1)
	definitions := c.one.definitions.ApiextensionsV1().CustomResourceDefinitions()
	defined := have(definitions.Get(c.ctx, "widgets.example.com", metav1.GetOptions{}))
	// Writes another resource, so that the revision increases without a widget event.
	defined.Annotations = map[string]string{"example.com/seen": time.Now().String()}
	unrelated := revision(have(definitions.Update(c.ctx, defined, metav1.UpdateOptions{})))
	from := other.GetResourceVersion()
	for {
		// The API server sends the last bookmark two seconds before the end of a watch.
		seconds := int64(4)
		watched := have(quiet.widgets(c.other).Watch(c.ctx, metav1.ListOptions{
			ResourceVersion: from, AllowWatchBookmarks: true, TimeoutSeconds: &seconds,
		}))
		for {
			kind, object, open := c.next(watched)
			if !open {
				break
			}
			equal("an event where nobody writes", kind, watch.Bookmark)
			if from = object.GetResourceVersion(); revision(object) >= unrelated {
				watched.Stop()
				return
			}
		}
	}
}
