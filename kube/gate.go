package kube

import (
	"k8s.io/component-base/featuregate"
	"k8s.io/klog/v2"
)

// getFromCache is on by default from Kubernetes 1.38. A request for one object
// then reads its resource's prefix for a revision, and waits for the watch
// cache, so it depends on every member that holds a part of the resource.
const getFromCache featuregate.Feature = "ConsistentGetFromCache"

// disableGetFromCache turns getFromCache off, unless the operator has set it or
// this version of Kubernetes lacks it.
func disableGetFromCache(gates featuregate.MutableVersionedFeatureGate) {
	const risk = "one unavailable member would fail or delay requests for objects on other members"
	spec, known := gates.GetAll()[getFromCache]
	if !known || !gates.Enabled(getFromCache) {
		return
	}
	if gates.ExplicitlySet(getFromCache) || spec.LockToDefault {
		klog.Warningf("metaetcd: the feature gate %s stays on, although %s", getFromCache, risk)
		return
	}
	if err := gates.SetFromMap(map[string]bool{string(getFromCache): false}); err != nil {
		klog.Warningf("metaetcd: cannot turn the feature gate %s off, although %s: %v", getFromCache, risk, err)
		return
	}
	klog.Infof("metaetcd: turned the feature gate %s off, because %s", getFromCache, risk)
}
