package controlplane_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	"sigs.k8s.io/yaml"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

const apiEndpoint = gateway + ":6443"

// kubeadmSite is the three hosts of docs/kubeadm.md, and their load balancer.
type kubeadmSite struct {
	*lan
	page    map[string]string
	joining string // the command that `kubeadm init` has printed
	client  kubernetes.Interface
}

func TestKubeadm(t *testing.T) {
	tier.Set(t, tier.Kubeadm)
	isolate(t, func(t *testing.T) {
		s := newKubeadmSite(t)
		first, second, third := s.hosts[0], s.hosts[1], s.hosts[2]
		step(t, "prepare the hosts", func(t *testing.T) { s.prepare(t, "") })
		step(t, "init", s.initialize)
		w := writeSteadily(t, configMapStore(s.client))
		w.step(t, "two joins", func(t *testing.T) {
			s.join(t, second)
			s.join(t, third)
			const files = `find /etc/metaetcd /etc/kubernetes/manifests/metaetcd* -type f`
			require.LessOrEqual(t, len(strings.Fields(third.run(t, files))), 8, third.run(t, files))
		})
		w.step(t, "the balancer notices a dead serve", func(t *testing.T) {
			const mark = "/var/lib/metaetcd/coordinator/data/mark"
			first.run(t, "touch "+mark+"; rm /etc/kubernetes/manifests/metaetcd.yaml")
			eventually(t, "only the second check fails", func() error {
				if checks := s.checks(t.Context(), first); checks[0] != nil || checks[1] == nil {
					return fmt.Errorf("the checks give %v", checks)
				}
				return nil
			})
			first.run(t, s.page["start"])
			s.awaitRedundancy(t)
			require.FileExists(t, first.path(mark), "the coordinator's data must outlive the pod")
			require.Equal(t, "tmpfs\n", first.run(t, "stat --file-system --format=%T "+mark))
		})
		w.step(t, "a disk is replaced", func(t *testing.T) {
			execute(t, "mount", "-t", "tmpfs", "disk", second.path("/var/lib/metaetcd/ash"))
			second.run(t, s.page["start"])
			require.DirExists(t, second.path("/var/lib/metaetcd/ash/data/member"))
		})
		w.step(t, "reset, and join again", func(t *testing.T) {
			second.run(t, "kubeadm reset --force\n"+s.page["start"])
			s.rejoin(t, second)
		})
		w.step(t, "a host is replaced, and gets the backup", func(t *testing.T) {
			third.powerOff()
			third.setUp(t)
			s.copyFiles(t, third)
			third.run(t, "mkdir /backup\n"+strings.Replace(s.page["start"], ".sh ", ".sh --backup=/backup ", 1))
			s.rejoin(t, third)
			third.run(t, "for try in $(seq 60); do metaetcd backup verify /backup && exit; sleep 1; done; false")
		})
		w.step(t, "an upgrade keeps the store and the probes", func(t *testing.T) {
			before := third.apiserver(t)
			third.run(t, s.page["upgrade"])
			require.Equal(t, before.Command, third.apiserver(t).Command)
			live, ready := probes(t, stock.probes)
			require.Equal(t, live, third.apiserver(t).LivenessProbe.HTTPGet.Path)
			require.Equal(t, ready, third.apiserver(t).ReadinessProbe.HTTPGet.Path)
			first.run(t, s.page["manifest"]+"\n"+s.page["upload"])
			require.Contains(t, first.apiserver(t).Command, "--etcd-servers=https://127.0.0.1:23790")
		})
		w.step(t, "an upgrade to the linked server", func(t *testing.T) {
			third.run(t, s.configure("--linked", 1)+"\n"+strings.ReplaceAll(s.page["upgrade"], "/stock", "/linked"))
			eventually(t, "it serves", func() error {
				return fetch(t.Context(), "https://"+third.address+":6443/readyz")
			})
			require.Contains(t, third.kubectl(t, "--server=https://$ADDRESS:6443 get --raw=/metrics"), "\nmetaetcd_up 1")
		})
	})
}

func newKubeadmSite(t *testing.T) *kubeadmSite {
	t.Helper()
	s := &kubeadmSite{lan: newLAN(t), page: blocks(t, "kubeadm.md")}
	balance(t, apiEndpoint, func() string {
		for _, h := range s.hosts {
			if errors.Join(s.checks(t.Context(), h)...) == nil {
				return h.address + ":6443"
			}
		}
		return ""
	})
	return s
}

var balancerCheck = regexp.MustCompile(`connect port (\d+)( ssl)?\nhttp-check send uri (\S+)`)

// checks returns the results of the page's checks of a host.
func (s *kubeadmSite) checks(ctx context.Context, h *host) (results []error) {
	for _, check := range balancerCheck.FindAllStringSubmatch(s.page["balancer"], -1) {
		scheme := "http"
		if check[2] != "" {
			scheme = "https"
		}
		results = append(results, fetch(ctx, scheme+"://"+h.address+":"+check[1]+check[3]))
	}
	return results
}

// configure returns the first lines of that block, with options for the script.
func (s *kubeadmSite) configure(options string, lines int) string {
	script := strings.Join(strings.Split(s.page["configure"], "\n")[:lines], "\n")
	return "ENDPOINT=" + apiEndpoint + "\n" + strings.Replace(script, ".sh ", ".sh "+options+" ", 1)
}

func (s *kubeadmSite) prepare(t *testing.T, options string) {
	s.hosts[0].run(t, s.configure(options, 2))
	for i, h := range s.hosts {
		if i > 0 {
			s.copyFiles(t, h)
		}
		h.run(t, s.page["start"])
	}
	s.awaitRedundancy(t)
}

func (s *kubeadmSite) copyFiles(t *testing.T, to *host) {
	execute(t, "sh", "-ec", `tar -C "$0" --exclude kubeadm.yaml -c . | tar -C "$1" -x`, s.hosts[0].path("/etc/metaetcd"), to.path("/etc/metaetcd"))
}

// awaitRedundancy waits until every etcd server votes, and every `serve` is ready.
func (s *kubeadmSite) awaitRedundancy(t *testing.T) {
	t.Helper()
	for _, h := range s.hosts {
		for _, port := range []string{"23793", "23792"} {
			eventually(t, h.name+" is ready", func() error {
				return fetch(t.Context(), "http://"+h.address+":"+port+"/readyz")
			})
		}
	}
}

var joinCommand = regexp.MustCompile(`(?s)kubeadm join .*?--certificate-key \w+`)

func (s *kubeadmSite) initialize(t *testing.T) {
	out := s.hosts[0].run(t, s.page["init"])
	s.joining = joinCommand.FindString(out)
	require.NotEmpty(t, s.joining, out)
	admin, err := clientcmd.BuildConfigFromFlags("", s.hosts[0].path("/etc/kubernetes/admin.conf"))
	require.NoError(t, err)
	admin.QPS = -1
	// A request that times out leaves its connection, so that the balancer chooses again.
	admin.NextProtos = []string{"http/1.1"}
	s.client, err = kubernetes.NewForConfig(admin)
	require.NoError(t, err)
}

func (s *kubeadmSite) join(t *testing.T, h *host) {
	h.run(t, s.joining+" --patches=/etc/metaetcd/stock")
	eventually(t, h.name+" serves", func() error { return errors.Join(s.checks(t.Context(), h)...) })
}

func (s *kubeadmSite) rejoin(t *testing.T, h *host) {
	s.hosts[0].kubectl(t, "delete node "+h.name)
	s.awaitRedundancy(t)
	s.join(t, h)
}

// apiserver returns the container in the host's manifest of the API server.
func (h *host) apiserver(t *testing.T) corev1.Container {
	t.Helper()
	text, err := os.ReadFile(h.path("/etc/kubernetes/manifests/kube-apiserver.yaml"))
	require.NoError(t, err)
	var pod corev1.Pod
	require.NoError(t, yaml.UnmarshalStrict(text, &pod))
	return pod.Spec.Containers[0]
}

func configMapStore(client kubernetes.Interface) store {
	configMaps := client.CoreV1().ConfigMaps(metav1.NamespaceDefault)
	return store{
		create: func(ctx context.Context, name string) (int64, error) {
			created, err := configMaps.Create(ctx, &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: name}}, metav1.CreateOptions{})
			if err != nil {
				return 0, err
			}
			return strconv.ParseInt(created.ResourceVersion, 10, 64)
		},
		list: func(ctx context.Context) (map[string]int64, error) {
			list, err := configMaps.List(ctx, metav1.ListOptions{})
			if err != nil {
				return nil, err
			}
			revisions := map[string]int64{}
			for _, item := range list.Items {
				if revisions[item.Name], err = strconv.ParseInt(item.ResourceVersion, 10, 64); err != nil {
					return nil, err
				}
			}
			return revisions, nil
		},
	}
}
