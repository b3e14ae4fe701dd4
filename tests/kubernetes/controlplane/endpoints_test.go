package controlplane_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/tests/kubernetes/controlplane"
)

// A server leaves the Service default/kubernetes when it stops, and joins it
// only once its whole /readyz has passed. A rolling restart must not empty the
// Service while the member of events is full or stopped.
func TestRollingRestart(t *testing.T) {
	isolate(t, func(t *testing.T) {
		ips := []string{"192.0.2.1", "192.0.2.2"}
		var addresses []string
		for _, ip := range ips {
			execute(t, "ip", "address", "add", ip, "dev", "lo")
			addresses = append(addresses, ip+":6443")
		}
		p := linked
		p.members = 3 // where events are likeliest to share a member
		w := newWorld(t, p, len(ips))
		var err error
		w.plane, err = controlplane.NewAt(t.TempDir(), w.logs, addresses...)
		require.NoError(t, err)
		t.Cleanup(w.plane.Kill)
		step(t, "start the API servers", w.startServers)
		w.awaitEndpoints(t, 0, ips...)

		restart := func(t *testing.T, i int, problem string) {
			other := 1 - i
			w.stopServer(t, i)
			w.awaitEndpoints(t, other, ips[other])
			require.NoError(t, w.plane.Launch(w.plane.Servers[i], w.serverCommand(t, i)))
			w.awaitEndpoints(t, other, ips...)
			body, err := w.plane.Servers[i].Client.Discovery().RESTClient().Get().AbsPath("/healthz/metaetcd").DoRaw(t.Context())
			require.Error(t, err)
			require.Contains(t, string(body), problem)
		}
		step(t, "the member of events is full", func(t *testing.T) {
			w.raiseNoSpace(t, "birch")
			restart(t, 0, "database space exceeded")
			restart(t, 1, "database space exceeded")
		})
		step(t, "the member of events is stopped", func(t *testing.T) {
			w.memberOf(t, events.prefix).Stop()
			restart(t, 0, "member birch")
		})
		step(t, "a large ConfigMap", w.writeLargeObject)
	})
}

// raiseNoSpace makes a member reject writes, as at its quota.
func (s *site) raiseNoSpace(t *testing.T, member string) {
	t.Helper()
	s.withStore(t, func(_ *metaetcd.Client, cfg metaetcd.Config) {
		i := slices.IndexFunc(cfg.Members, func(m metaetcd.Member) bool { return m.Name == member })
		alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE, MemberID: 1}
		_, err := pb.NewMaintenanceClient(cfg.Members[i].Client.ActiveConnection()).Alarm(t.Context(), alarm)
		require.NoError(t, err)
	})
}

// awaitEndpoints waits until a server reports exactly these sorted addresses
// for the Service default/kubernetes.
func (w *world) awaitEndpoints(t *testing.T, server int, want ...string) {
	t.Helper()
	endpointSlices := w.plane.Servers[server].Client.DiscoveryV1().EndpointSlices(metav1.NamespaceDefault)
	eventually(t, fmt.Sprint("the Service leads to ", want), func() error {
		slice, err := endpointSlices.Get(t.Context(), "kubernetes", metav1.GetOptions{})
		if err != nil {
			return err
		}
		var got []string
		for _, endpoint := range slice.Endpoints {
			got = append(got, endpoint.Addresses...)
		}
		if slices.Sort(got); !slices.Equal(got, want) {
			return fmt.Errorf("it leads to %v", got)
		}
		return nil
	})
}

// writeLargeObject creates and updates a ConfigMap of 1.25 MB. Its
// managedFields would take it beyond gRPC's limit on a member, so the server
// must notice that and drop them.
func (w *world) writeLargeObject(t *testing.T) {
	large := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: "large"}, Data: map[string]string{}}
	for i := range 15_000 {
		large.Data[fmt.Sprintf("%076d", i)] = "v"
	}
	configMaps := w.plane.Servers[0].Client.CoreV1().ConfigMaps(metav1.NamespaceDefault)
	created, err := configMaps.Create(t.Context(), large, metav1.CreateOptions{})
	require.NoError(t, err)
	require.Empty(t, created.ManagedFields)
	created.Labels = map[string]string{"updated": "true"}
	updated, err := configMaps.Update(t.Context(), created, metav1.UpdateOptions{})
	require.NoError(t, err)
	require.Len(t, updated.Data, len(large.Data))
}
