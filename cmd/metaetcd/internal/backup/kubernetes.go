package backup

import (
	"bytes"
	"fmt"
	"io"
	"maps"
	"regexp"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// kubernetesObjects counts the keys whose return Kubernetes' API server would have
// checked, or may be unable to read.
type kubernetesObjects struct {
	all, services int
	encrypted     map[string]int // by provider and key name
}

// encryptedWith matches how the API server begins an encrypted value: with the
// provider, its version, and the name of the key.
var encryptedWith = regexp.MustCompile(`^k8s:enc:([a-z]+):v\d+:([^:]{1,253}):`)

// add counts a key if it is an object. One in JSON shows only by the default --etcd-prefix,
// which a tenant's prefix may precede.
func (k *kubernetesObjects) add(kv *mvccpb.KeyValue) {
	encryption := encryptedWith.FindSubmatch(kv.Value)
	protobuf := bytes.HasPrefix(kv.Value, []byte("k8s\x00"))
	compressed := bytes.HasPrefix(kv.Value, []byte("\x00k8s")) // from Kubernetes 1.38
	if encryption == nil && !protobuf && !compressed && !bytes.Contains(kv.Key, []byte("/registry/")) {
		return
	}
	k.all++
	if bytes.Contains(kv.Key, []byte("/services/specs/")) {
		k.services++
	}
	if encryption != nil {
		if k.encrypted == nil {
			k.encrypted = map[string]int{}
		}
		k.encrypted[fmt.Sprintf("the %s key named %s", encryption[1], Show(encryption[2]))]++
	}
}

// warn says what can go wrong with the objects, if there are any.
func (k *kubernetesObjects) warn(out io.Writer) {
	if k.all == 0 {
		return
	}
	fmt.Fprintf(out, "warning: %d keys are Kubernetes objects, which come back without the API server's checks; to check and undo, see "+
		"https://github.com/metaetcd/metaetcd/blob/main/docs/operations/backup.md#check-restored-objects\n", k.all)
	if k.services > 0 {
		fmt.Fprintf(out, "warning: %d are Services: a newer Service may have the same node port or cluster IP\n", k.services)
	}
	for _, key := range slices.Sorted(maps.Keys(k.encrypted)) {
		fmt.Fprintf(out, "warning: %d are encrypted with %s: if the API server no longer has that key, every list of their resource fails\n",
			k.encrypted[key], key)
	}
}
