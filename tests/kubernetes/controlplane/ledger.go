package controlplane

import (
	"errors"
	"fmt"
	"sync"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// requestAnnotation identifies the request that last wrote an object.
const requestAnnotation = "load.example/request"

// Ledger records what the servers have acknowledged to the load, apart from
// events, which expire. The zero value is empty.
type Ledger struct {
	mu       sync.Mutex
	objects  map[objectKey]*entry
	versions map[string]objectKey // every acknowledged resource version
	reused   []error
}

type objectKey struct {
	kind            Kind
	namespace, name string
}

func (k objectKey) String() string { return fmt.Sprintf("%s %s/%s", k.kind, k.namespace, k.name) }

// entry is the acknowledged state of an object, and the request that failed
// after it, which may or may not have taken effect.
type entry struct {
	version, request string // empty if the object does not exist
	failedWrite      string
	failedDelete     bool
}

func (l *Ledger) entryLocked(k Kind, object metav1.Object) (objectKey, *entry) {
	if l.objects == nil {
		l.objects, l.versions = map[objectKey]*entry{}, map[string]objectKey{}
	}
	key := objectKey{k, object.GetNamespace(), object.GetName()}
	if l.objects[key] == nil {
		l.objects[key] = &entry{}
	}
	return key, l.objects[key]
}

// wrote records the outcome of a creation or an update. It reads stored only if
// err is nil.
func (l *Ledger) wrote(k Kind, sent, stored metav1.Object, request string, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	key, e := l.entryLocked(k, sent)
	if err != nil {
		e.failedWrite = request
		return
	}
	e.version, e.request = stored.GetResourceVersion(), request
	if other, ok := l.versions[e.version]; ok {
		l.reused = append(l.reused, fmt.Errorf("%s and %s both got version %s", other, key, e.version))
	}
	l.versions[e.version] = key
}

func (l *Ledger) deleted(k Kind, object metav1.Object, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if _, e := l.entryLocked(k, object); err != nil {
		e.failedDelete = true
	} else {
		*e = entry{}
	}
}

// Writes returns the number of acknowledged creations and updates.
func (l *Ledger) Writes() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.versions)
}

// Verify compares the ledger with a list of all objects of a kind, taken after
// the load has stopped. It also fails if two writes got the same version.
func (l *Ledger) Verify(k Kind, list []metav1.PartialObjectMetadata) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	listed := map[objectKey]metav1.ObjectMeta{}
	for _, o := range list {
		listed[objectKey{k, o.Namespace, o.Name}] = o.ObjectMeta
	}
	errs := []error{errors.Join(l.reused...)}
	for key, e := range l.objects {
		found := listed[key]
		if request := found.Annotations[requestAnnotation]; key.kind == k && !e.allows(found.ResourceVersion, request) {
			errs = append(errs, fmt.Errorf("%s has version %q of request %q, but version %q of request %q was acknowledged",
				key, found.ResourceVersion, request, e.version, e.request))
		}
	}
	return errors.Join(errs...)
}

// allows reports whether an object may be in a state. Both arguments are empty
// if it does not exist.
func (e *entry) allows(version, request string) bool {
	switch {
	case e.failedDelete: // the server updates a pod before it removes it
		return version == "" || request == e.request
	case e.failedWrite != "" && request == e.failedWrite:
		return true
	}
	return version == e.version && request == e.request
}
