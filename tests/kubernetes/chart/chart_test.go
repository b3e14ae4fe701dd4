package chart

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	policyv1 "k8s.io/api/policy/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/pod-security-admission/api"
	"k8s.io/pod-security-admission/policy"
	"sigs.k8s.io/yaml"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

const (
	deploy = "../../../deploy"
	chart  = deploy + "/helm/metaetcd"

	// Values for what the defaults leave out. The certificates are not generated, which takes a second.
	everything = `
members: [{name: ash, flags: {quota-backend-bytes: 4294967296}}, {name: birch, servers: 5, spread: preferred}, {name: cedar, spare: true}]
placement: [{prefix: /registry/events/, members: [birch]}]
etcd: {nodeSelector: {disk: fast}, tolerations: [{operator: Exists}], priorityClassName: high, storage: {className: fast}}
image: {pullSecrets: [registry]}
serve: {flags: {max-request-bytes: 10000000}}
certificates: {source: cert-manager, hosts: [etcd.example.com]}
backup: {enabled: true}
monitoring: {monitors: true, alerts: true, dashboard: true}`
	external = `
coordinator: {endpoints: ["https://clock:2379"]}
members: [{name: ash, endpoints: ["https://ash:2379"]}]
certificates: {source: secrets, secrets: {clusters: a, serve: b, user: c}}
backup: {enabled: true, to: "s3://bucket/prefix", envSecret: aws, serviceAccountName: backup}`
	importing = `
certificates: {source: cert-manager}
backup: {enabled: true}
import:
  from: https://old:2379
  prefixes: {/registry/events/: /import/events.db}
  claimName: files
  tlsSecret: old
  flags: {follow: true, bump-revision: 1000000000}`
)

// helm runs a command on the chart. It has no configuration, and so no cluster.
func helm(t *testing.T, values string, args ...string) (stdout string, stderr string, err error) {
	t.Helper()
	return helmIn(t, chart, values, args...)
}

func helmIn(t *testing.T, dir, values string, args ...string) (stdout string, stderr string, err error) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), tier.Tool(t, "helm"), append(args, dir, "--values=-", "--namespace=store")...)
	var out, errs bytes.Buffer
	cmd.Env, cmd.Stdin, cmd.Stdout, cmd.Stderr = []string{"HOME=" + t.TempDir()}, strings.NewReader(values), &out, &errs
	err = cmd.Run()
	return out.String(), errs.String(), err
}

// rendered holds the documents of each kind.
type rendered map[string][]string

func render(t *testing.T, values string, flags ...string) rendered {
	t.Helper()
	out, errs, err := helm(t, values, append([]string{"template", "metaetcd"}, flags...)...)
	require.NoError(t, err, errs)
	r := rendered{}
	for document := range strings.SplitSeq(out, "\n---\n") {
		var header metav1.TypeMeta
		require.NoError(t, yaml.Unmarshal([]byte(document), &header))
		r[header.Kind] = append(r[header.Kind], document)
	}
	return r
}

// decode returns the objects of a kind by name. It rejects unknown fields.
func decode[T any](t *testing.T, documents []string) map[string]T {
	t.Helper()
	objects := map[string]T{}
	for _, document := range documents {
		var header metav1.PartialObjectMetadata
		var object T
		require.NoError(t, yaml.Unmarshal([]byte(document), &header))
		require.NoError(t, yaml.UnmarshalStrict([]byte(document), &object), document)
		objects[header.Name] = object
	}
	return objects
}

func (r rendered) file(t *testing.T, name string) *configfile.File {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
	require.NoError(t, os.WriteFile(path, []byte(decode[corev1.ConfigMap](t, r["ConfigMap"])["metaetcd"].Data[name]), 0o600))
	file, err := configfile.Read(path)
	require.NoError(t, err)
	require.NoError(t, file.CheckPlacement(file.Names()))
	return file
}

// pods returns the pod of each workload, by the workload's name.
func (r rendered) pods(t *testing.T) map[string]corev1.PodSpec {
	t.Helper()
	pods := map[string]corev1.PodSpec{}
	for name, set := range decode[appsv1.StatefulSet](t, r["StatefulSet"]) {
		pods[name] = set.Spec.Template.Spec
	}
	for name, deployment := range decode[appsv1.Deployment](t, r["Deployment"]) {
		pods[name] = deployment.Spec.Template.Spec
	}
	for name, pod := range decode[corev1.Pod](t, r["Pod"]) {
		pods[name] = pod.Spec
	}
	for name, job := range decode[batchv1.Job](t, r["Job"]) {
		pods[name] = job.Spec.Template.Spec
	}
	return pods
}

func TestEveryPodIsRestricted(t *testing.T) {
	tier.Set(t, tier.CI)
	evaluator, err := policy.NewEvaluator(policy.DefaultChecks(), nil)
	require.NoError(t, err)
	for values, count := range map[string]int{"": 7, everything: 8, external: 3, importing: 7} {
		out, errs, err := helm(t, values, "lint", "--strict")
		require.NoError(t, err, out+errs)
		r := render(t, values)
		pods := r.pods(t)
		require.Len(t, pods, count)
		for name, pod := range pods {
			restricted := api.LevelVersion{Level: api.LevelRestricted, Version: api.LatestVersion()}
			result := policy.AggregateCheckResults(evaluator.EvaluatePod(restricted, &metav1.ObjectMeta{}, &pod))
			require.True(t, result.Allowed, "%s: %s", name, result.ForbiddenDetail())
			require.False(t, *pod.EnableServiceLinks, "%s would take METAETCD_PORT for a flag", name)
		}
		r.file(t, "next.yaml")
	}
}

func TestDefaultsKeepTheQuorumAndTheData(t *testing.T) {
	tier.Set(t, tier.CI)
	r := render(t, "")
	headless := decode[corev1.Service](t, r["Service"])["metaetcd-etcd"]
	require.True(t, headless.Spec.PublishNotReadyAddresses)
	budgets := decode[policyv1.PodDisruptionBudget](t, r["PodDisruptionBudget"])
	for name, set := range decode[appsv1.StatefulSet](t, r["StatefulSet"]) {
		spec, pod := set.Spec, set.Spec.Template.Spec
		require.EqualValues(t, 3, *spec.Replicas)
		require.Equal(t, headless.Name, spec.ServiceName)
		require.Equal(t, appsv1.ParallelPodManagement, spec.PodManagementPolicy)
		require.Equal(t, spec.Selector, budgets[name].Spec.Selector)
		require.Equal(t, 1, budgets[name].Spec.MaxUnavailable.IntValue())
		require.Equal(t, spec.Selector, pod.Affinity.PodAntiAffinity.RequiredDuringSchedulingIgnoredDuringExecution[0].LabelSelector)
		require.Nil(t, pod.Containers[0].Lifecycle)
		require.Equal(t, appsv1.RetainPersistentVolumeClaimRetentionPolicyType, spec.PersistentVolumeClaimRetentionPolicy.WhenDeleted)
		require.Equal(t, name == "metaetcd-coordinator", len(spec.VolumeClaimTemplates) == 0, name)
	}

	secrets := decode[corev1.Secret](t, r["Secret"])
	for name, secret := range secrets {
		require.True(t, *secret.Immutable, name)
		require.Equal(t, "keep", secret.Annotations["helm.sh/resource-policy"], name)
	}
	verify := func(name, trustedBy, host string, usage x509.ExtKeyUsage) error {
		pair, err := tls.X509KeyPair(secrets[name].Data["tls.crt"], secrets[name].Data["tls.key"])
		require.NoError(t, err)
		roots := x509.NewCertPool()
		require.True(t, roots.AppendCertsFromPEM(secrets[trustedBy].Data["ca.crt"]))
		_, err = pair.Leaf.Verify(x509.VerifyOptions{Roots: roots, DNSName: host, KeyUsages: []x509.ExtKeyUsage{usage}})
		return err
	}
	endpoint, err := url.Parse(r.file(t, "metaetcd.yaml").Members[2].Endpoints[2])
	require.NoError(t, err)
	require.NoError(t, verify("metaetcd-clusters", "metaetcd-clusters", endpoint.Hostname(), x509.ExtKeyUsageServerAuth))
	require.NoError(t, verify("metaetcd-clusters", "metaetcd-clusters", "", x509.ExtKeyUsageClientAuth))
	require.NoError(t, verify("metaetcd-serve", "metaetcd-user", "metaetcd.store.svc", x509.ExtKeyUsageServerAuth))
	require.NoError(t, verify("metaetcd-user", "metaetcd-serve", "", x509.ExtKeyUsageClientAuth))
	require.Error(t, verify("metaetcd-user", "metaetcd-clusters", "", x509.ExtKeyUsageClientAuth), "a user could write to a member")

	_, errs, err := helm(t, "", "template", "metaetcd", "--is-upgrade")
	require.Error(t, err)
	require.Contains(t, errs, "a new CA would lock out")
}

// The chart sets no limit, and its requests fit any limit that the values set.
func TestMemory(t *testing.T) {
	tier.Set(t, tier.CI)
	for resources, want := range map[string][]string{ // request/limit of serve and the backup
		"{}":                             {"1Gi/0", "512Mi/0"},
		"{requests: {memory: 2Gi}}":      {"2Gi/0", "2Gi/0"},
		"{limits: {memory: 300Mi}}":      {"300Mi/300Mi", "300Mi/300Mi"},
		"{limits: {memory: 0.75Gi}}":     {"768Mi/768Mi", "512Mi/768Mi"},
		"{limits: {memory: 8000000000}}": {"1Gi/8G", "512Mi/8G"},
		"null":                           {"0/0", "0/0"},
	} {
		r := render(t, "certificates: {source: cert-manager}\nserve: {resources: "+resources+"}\nbackup: {enabled: true, resources: "+resources+"}")
		var got []string
		for _, d := range decode[appsv1.Deployment](t, r["Deployment"]) {
			has := d.Spec.Template.Spec.Containers[0].Resources
			got = append(got, has.Requests.Memory().String()+"/"+has.Limits.Memory().String())
		}
		require.ElementsMatch(t, want, got, resources)
	}
}

func TestCoordinatorOnAVolume(t *testing.T) {
	tier.Set(t, tier.CI)
	coordinator := func(values string) appsv1.StatefulSetSpec {
		return decode[appsv1.StatefulSet](t, render(t, values)["StatefulSet"])["metaetcd-coordinator"].Spec
	}
	isData := func(v corev1.Volume) bool { return v.Name == "data" }
	inMemory := coordinator("certificates: {source: cert-manager}")
	require.True(t, slices.ContainsFunc(inMemory.Template.Spec.Volumes, isData))

	onVolume := coordinator("certificates: {source: cert-manager}\ncoordinator: {volume: true}\netcd: {storage: {className: fast}}")
	require.False(t, slices.ContainsFunc(onVolume.Template.Spec.Volumes, isData))
	require.Len(t, onVolume.VolumeClaimTemplates, 1)
	claim := onVolume.VolumeClaimTemplates[0]
	require.Equal(t, "data", claim.Name)
	require.Equal(t, "2Gi", claim.Spec.Resources.Requests.Storage().String())
	require.Equal(t, "fast", *claim.Spec.StorageClassName)
	require.Equal(t, inMemory.Template.Annotations, onVolume.Template.Annotations, "it must restart when the members change")
}

func TestValuesReachTheObjects(t *testing.T) {
	tier.Set(t, tier.CI)
	r := render(t, everything)
	file := r.file(t, "metaetcd.yaml")
	require.Equal(t, []string{"ash", "birch"}, file.Names())
	require.Len(t, file.Members[1].Endpoints, 5)
	require.Len(t, file.Placement, 1)
	configMaps := decode[corev1.ConfigMap](t, r["ConfigMap"])
	require.Contains(t, configMaps["metaetcd"].Data["metaetcd.yaml"], "quota-backend-bytes: 4772185885", "4 GiB and the reserve")
	serve := decode[appsv1.Deployment](t, r["Deployment"])["metaetcd-serve"]
	require.Contains(t, serve.Spec.Template.Spec.Containers[0].Args, "--max-request-bytes=10000000")
	claim := decode[corev1.PersistentVolumeClaim](t, r["PersistentVolumeClaim"])["metaetcd-backup"]
	require.Equal(t, "keep", claim.Annotations["helm.sh/resource-policy"])
	require.Empty(t, r["Secret"])
	require.Len(t, r["Certificate"], 5)

	dashboard, err := os.ReadFile(deploy + "/grafana/metaetcd.json")
	require.NoError(t, err)
	require.Equal(t, string(dashboard), configMaps["metaetcd-dashboard"].Data["metaetcd.json"])
	alerts, err := os.ReadFile(deploy + "/prometheus/alerts.yaml")
	require.NoError(t, err)
	_, spec, _ := strings.Cut(r["PrometheusRule"][0], "\nspec:")
	require.YAMLEq(t, string(alerts), spec)
}

func TestBadValuesAreRejected(t *testing.T) {
	tier.Set(t, tier.CI)
	for values, want := range map[string]string{
		`members: []`:                                         "members",
		`members: [{name: Ash}]`:                              "name",
		`members: [{name: coordinator}]`:                      "name",
		`members: [{name: a}, {name: a}]`:                     "listed twice",
		`members: [{name: a, spare: true}]`:                   "all are spares",
		`members: [{name: a, endpoints: ["https://a:1"]}]`:    "or for none",
		`etcd: {servers: 2}`:                                  "servers",
		`etcd: {storage: {size: lots}}`:                       "size",
		`serve: {replica: 3}`:                                 "replica",
		`placement: [{prefix: /a/, members: [oak]}]`:          "oak is not among the members",
		`config: {members: []}`:                               "members",
		`backup: {to: /mnt}`:                                  "to",
		`certificates: {source: secrets}`:                     "name clusters, serve and user",
		`certificates: {secrets: {serve: mine, clusters: a}}`: "name both",
	} {
		_, errs, err := helm(t, values, "template", "metaetcd")
		require.Error(t, err, values)
		_, message, _ := strings.Cut(errs, "Error: ")
		require.Contains(t, message, want, values)
	}
}
