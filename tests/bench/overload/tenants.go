//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"sync/atomic"
	"text/tabwriter"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/threehosts"
)

// The users have the names of their prefixes.
const quietUser, noisyUser = "quiet", "noisy"

// leaseSetup is what twelve servers on two cores get to grant the leaked leases.
const leaseSetup = 25 * time.Second

const tenantPlacement = `
placement:
  - {prefix: /, members: [ash]}
  - {prefix: ` + hungPrefix + `, members: [birch]}
`

// outcome is how the quiet tenant has fared beside a load.
type outcome struct {
	p99     time.Duration
	expired int64 // leases that ended before their put
	err     error
}

func (o outcome) String() string {
	if o.err != nil {
		return "fails"
	}
	return fmt.Sprintf("%.1f", o.p99.Seconds()*1000)
}

// outcomes are by the name of the load.
type outcomes map[string]outcome

// compareTenants runs one side after the other, because idle servers take CPU time too.
func (o *options) compareTenants(ctx context.Context) (err error) {
	if _, err := exec.LookPath(apiServerCommand); err != nil {
		return fmt.Errorf("%w; PATH=$(scripts/tools.sh nightly) provides it", err)
	}
	h, err := threehosts.New(ctx, threehosts.Config{
		Binary: o.binary, Dir: o.layout.Dir, CoordinatorDir: o.layout.CoordinatorDir,
		Settings: tenantPlacement, Users: []string{"root", quietUser, noisyUser},
	})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, h.Remove()) }()
	plain := &tenants{options: o, hosts: h, results: outcomes{}}
	nodes := &tenants{options: o, hosts: h, results: outcomes{}, onNodes: true}
	if err := h.WithEtcd(ctx, plain.measureAll); err != nil {
		return fmt.Errorf("plain etcd: %w", err)
	}
	if err := h.WithNodes(ctx, nodes.measureAll); err != nil {
		return fmt.Errorf("nodes: %w", err)
	}
	return o.reportTenants(plain.results, nodes.results)
}

// reportTenants fails if a load has failed on the nodes. The plain etcd may refuse the
// quiet tenant, and then gives no ratio.
func (o *options) reportTenants(plain, nodes outcomes) error {
	out := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(out, "load\tquiet tenant\tp99 in ms: etcd\tnodes")
	var errs []error
	for _, l := range loads {
		base, measured := plain[l.name]
		if !measured {
			continue
		}
		ours := nodes[l.name]
		fmt.Fprintf(out, "%s\t%s\t%v\t%v\n", l.name, l.probe.name, base, ours)
		if l.probe.name == lockProbe.name {
			o.sheet.Add("tenants, "+l.name+": leases that expired before their put", float64(ours.expired), floor.AtMost(0))
		}
		switch {
		case ours.err != nil:
			errs = append(errs, fmt.Errorf("%s, nodes: %w", l.name, ours.err))
		case base.err != nil:
			fmt.Printf("%s, plain etcd: %v\n", l.name, base.err)
		default:
			o.sheet.Add("tenants, "+l.name+": p99 × etcd", ours.p99.Seconds()/base.p99.Seconds(), l.p99)
		}
	}
	return errors.Join(append(errs, out.Flush())...)
}

// tenants are two control planes on one side.
type tenants struct {
	*options
	hosts   *threehosts.Hosts
	onNodes bool
	results outcomes
}

func (t *tenants) login(user string) threehosts.Login { return t.hosts.Login(user, t.hosts.IPs...) }

// measureAll starts the API servers, and measures each load. The noisy tenant's load goes
// to the store itself, because an API server would absorb most of it.
func (t *tenants) measureAll(ctx context.Context) (err error) {
	root, err := t.login("root").Dial()
	if err != nil {
		return err
	}
	defer root.Close()
	if err := admitTenants(ctx, root); err != nil {
		return err
	}
	servers := map[string]*apiServer{}
	for i, user := range []string{quietUser, noisyUser} {
		s, startErr := startAPIServer(ctx, t.layout.Dir, t.hosts.IPs[i], user, t.login(user))
		if startErr != nil {
			return startErr
		}
		defer func() { err = errors.Join(err, s.stop()) }()
		servers[user] = s
	}
	for user, s := range servers {
		if err := s.awaitReady(ctx); err != nil {
			return fmt.Errorf("the API server of %s: %w", user, err)
		}
	}
	probes, err := servers[quietUser].probes(ctx)
	if err != nil {
		return err
	}
	quiet, err := t.login(quietUser).Dial()
	if err != nil {
		return err
	}
	defer quiet.Close()
	for _, l := range loads {
		if !t.run.MatchString(l.name) {
			continue
		}
		if viaAPIServer, ok := probes[l.probe.name]; ok {
			l.probe.call = viaAPIServer
		}
		var expired atomic.Int64
		l.probe.call = repeatIfExpired(l.probe.call, &expired)
		p99, err := t.measureLoad(ctx, l, root, quiet)
		t.results[l.name] = outcome{p99, expired.Load(), err}
	}
	return ctx.Err()
}

// repeatIfExpired starts a call again, as a client would, if its lease has ended before its put.
// The repetition counts towards the call's latency, and expired counts the leases.
func repeatIfExpired(once call, expired *atomic.Int64) call {
	return func(ctx context.Context, cli *clientv3.Client, i int) error {
		for {
			if err := once(ctx, cli, i); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
				return err
			}
			expired.Add(1)
		}
	}
}

// admitTenants follows docs/kubernetes/tenants.md.
func admitTenants(ctx context.Context, root *clientv3.Client) error {
	if err := threehosts.Await(ctx, func(ctx context.Context) error { return errOf(root.Get(ctx, "/")) }); err != nil {
		return err
	}
	var errs []error
	for user, prefixes := range map[string][]string{"root": nil, quietUser: {"/quiet/"}, noisyUser: {"/noisy/", hungPrefix}} {
		errs = append(errs,
			errOf(root.RoleAdd(ctx, user)),
			errOf(root.UserAddWithOptions(ctx, user, "", &clientv3.UserAddOptions{NoPassword: true})),
			errOf(root.UserGrantRole(ctx, user, user)))
		for _, prefix := range prefixes {
			readWrite := clientv3.PermissionType(clientv3.PermReadWrite)
			errs = append(errs, errOf(root.RoleGrantPermission(ctx, user, prefix, clientv3.GetPrefixRangeEnd(prefix), readWrite)))
		}
	}
	return errors.Join(append(errs, errOf(root.AuthEnable(ctx)))...)
}

func (t *tenants) measureLoad(ctx context.Context, l load, root, quiet *clientv3.Client) (_ time.Duration, err error) {
	if err := l.prepare(ctx, root); err != nil {
		return 0, err
	}
	var frozen []int
	if l.hangs && t.onNodes {
		if frozen, err = t.hosts.Servers("birch"); err != nil {
			return 0, err
		}
	}
	for _, pid := range frozen {
		server := &rig.Server{PID: pid}
		if err := server.Freeze(); err != nil {
			return 0, err
		}
		defer func() { err = errors.Join(err, server.Thaw()) }()
	}
	config := noisyConfig{Load: l.name, Login: t.login(noisyUser)}
	if l.probe.name == lockProbe.name {
		config.LeaseSetup = leaseSetup
	}
	noisy, err := rig.Spawn(roleNoisy, config)
	if err != nil {
		return 0, err
	}
	p99, err := l.probe.p99(ctx, quiet, 2*t.length, tenantRate)
	return p99, errors.Join(err, noisy.Stop())
}
