package main

import (
	"context"
	"fmt"
	"strconv"
	"sync/atomic"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apiserver/pkg/apis/example"
	"k8s.io/apiserver/pkg/storage"

	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
)

const pageSize = 500

// random has a fixed seed, so that runs can be compared.
var random = seed.New(1)

// Lists run first because later tests add pods.
var tests = []test{
	{"list all in pages of 500, 1 reader", 1, by(list), floor.AtLeast(0.75)},
	{"list all in pages of 500, 4 readers", 4, by(list), floor.AtLeast(0.65)},
	{"get, 1 reader", 1, by(get), floor.AtLeast(0.65)},
	{"get, 64 readers", 64, by(get), floor.AtLeast(1.3)},
	{"GuaranteedUpdate, 1 writer", 1, by(update), floor.AtLeast(0.6)},
	{"GuaranteedUpdate, 64 writers", 64, by(update), floor.AtLeast(0.85)},
	{"GuaranteedUpdate seen by 100 cached watches, 16", 16, fanOut, floor.AtLeast(0.6)},
	{"create, 1 writer", 1, by(create), floor.AtLeast(0.45)},
	{"create, 64 writers", 64, by(create), floor.AtLeast(1)},
}

// by wraps an operation that needs no setup or cleanup.
func by(op func(s *side) load.Op) func(context.Context, *side) (load.Op, func(), error) {
	return func(_ context.Context, s *side) (load.Op, func(), error) { return op(s), func() {}, nil }
}

func list(s *side) load.Op {
	return func(ctx context.Context, _ int) error {
		opts := storage.ListOptions{Recursive: true, Predicate: storage.Everything}
		opts.Predicate.Limit = pageSize
		for n := 0; ; {
			var page example.PodList
			if err := s.store.GetList(ctx, "/pods/", opts, &page); err != nil {
				return err
			}
			n += len(page.Items)
			if opts.Predicate.Continue = page.Continue; page.Continue == "" {
				if n < len(s.data.Pods) {
					return fmt.Errorf("a list of %d pods", n)
				}
				return nil
			}
		}
	}
}

func get(s *side) load.Op {
	return func(ctx context.Context, _ int) error {
		return s.store.Get(ctx, s.randomKey(), storage.GetOptions{}, &example.Pod{})
	}
}

func update(s *side) load.Op {
	return func(ctx context.Context, _ int) error {
		return touch(ctx, s.store, s.randomKey(), newMark())
	}
}

func create(s *side) load.Op {
	run := newMark()
	var n atomic.Int64
	return func(ctx context.Context, _ int) error {
		pod := s.data.Pods[random.IntN(len(s.data.Pods))].DeepCopy()
		pod.Name = fmt.Sprintf("%s-%d", run, n.Add(1))
		return s.store.Create(ctx, fmt.Sprintf("/pods/%s/%s", pod.Namespace, pod.Name), pod, &example.Pod{}, 0)
	}
}

func (s *side) randomKey() string { return s.data.PodKeys[random.IntN(len(s.data.PodKeys))] }

// mark is the annotation that updates change.
const mark = "touched"

func newMark() string { return strconv.FormatUint(random.Uint64(), 36) }

// touch sets a pod's annotation.
func touch(ctx context.Context, store storage.Interface, key, as string) error {
	return store.GuaranteedUpdate(ctx, key, &example.Pod{}, false, nil, storage.SimpleUpdate(func(obj runtime.Object) (runtime.Object, error) {
		pod, ok := obj.(*example.Pod)
		if !ok {
			return nil, fmt.Errorf("not a pod: %T", obj)
		}
		metav1.SetMetaDataAnnotation(&pod.ObjectMeta, mark, as)
		return pod, nil
	}), nil)
}
