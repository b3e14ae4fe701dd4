package controlplane_test

import (
	"net"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/dns/dnsmessage"
	discoveryv1 "k8s.io/api/discovery/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/cache"
)

// clusterDNS is the name server that kubeadm gives to pods.
const clusterDNS = "10.96.0.10"

// directory knows the names of a namespace's Services and their pods. There is
// no kube-proxy, so a Service has the addresses of its ready pods.
type directory struct{ slices cache.Store }

// serveDNS answers the pods' queries until the test ends.
func serveDNS(t *testing.T, client kubernetes.Interface, namespace string) directory {
	t.Helper()
	source := cache.NewListWatchFromClient(client.DiscoveryV1().RESTClient(), "endpointslices", namespace, fields.Everything())
	informer := cache.NewSharedInformer(source, &discoveryv1.EndpointSlice{}, 0)
	go informer.RunWithContext(t.Context())
	d := directory{informer.GetStore()}

	execute(t, "ip", "address", "add", clusterDNS, "dev", "lan")
	conn, err := net.ListenPacket("udp", clusterDNS+":53")
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	go func() {
		buffer := make([]byte, 4096)
		for n, from, err := conn.ReadFrom(buffer); err == nil; n, from, err = conn.ReadFrom(buffer) {
			_, _ = conn.WriteTo(d.answer(buffer[:n]), from)
		}
	}()
	return d
}

func (d directory) answer(query []byte) []byte {
	var m dnsmessage.Message
	if m.Unpack(query) != nil || len(m.Questions) != 1 {
		return nil
	}
	q := m.Questions[0]
	m.Response, m.Authoritative, m.RCode, m.Additionals = true, true, dnsmessage.RCodeNameError, nil
	for _, address := range d.lookup(strings.TrimSuffix(q.Name.String(), ".")) {
		m.RCode = dnsmessage.RCodeSuccess
		if q.Type == dnsmessage.TypeA {
			m.Answers = append(m.Answers, dnsmessage.Resource{
				Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class},
				Body:   &dnsmessage.AResource{A: netip.MustParseAddr(address).As4()},
			})
		}
	}
	packed, _ := m.Pack()
	return packed
}

func (d directory) lookup(name string) (addresses []string) {
	for _, item := range d.slices.List() {
		slice := item.(*discoveryv1.EndpointSlice)
		service := slice.Labels[discoveryv1.LabelServiceName] + "." + slice.Namespace + ".svc.cluster.local"
		for _, e := range slice.Endpoints {
			named := name == service || e.Hostname != nil && name == *e.Hostname+"."+service
			if named && *e.Conditions.Ready {
				addresses = append(addresses, e.Addresses...)
			}
		}
	}
	return addresses
}
