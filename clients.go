package metaetcd

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// checkClient returns ErrConfig unless cli is a plain connection to its etcd.
// metaetcd sends requests over the connection itself, so it would bypass a
// namespace or any other wrapper. member is empty for a coordinator.
func checkClient(member string, cli *clientv3.Client) error {
	whose := "the coordinator"
	if member != "" {
		whose = fmt.Sprintf("member %q", member)
	}
	if cli == nil {
		return invalid("%s has no client", whose)
	}
	if cli.ActiveConnection() == nil {
		return invalid("the client of %s has no connection: create it with clientv3.New, also for an embedded etcd", whose)
	}
	for _, field := range []string{"KV", "Watcher", "Lease"} {
		if t := wrapperIn(reflect.ValueOf(cli).Elem().FieldByName(field)); t != nil {
			return invalid("the client of %s has a %s as its %s, which metaetcd would bypass: "+
				"wrap the metaetcd client instead, or use a gRPC interceptor", whose, t, field)
		}
	}
	return nil
}

// wrapperIn returns the type of the application's wrapper in an interface value,
// or nil. It ignores the interfaces that Install has set, which are not meant for
// the client's own etcd.
func wrapperIn(service reflect.Value) reflect.Type {
	if service.Kind() != reflect.Interface || service.IsNil() {
		return nil
	}
	v := reflect.Indirect(service.Elem())
	if v.Kind() != reflect.Struct {
		return service.Elem().Type()
	}
	switch pkg := v.Type().PkgPath(); {
	case pkg == reflect.TypeFor[clientv3.Client]().PkgPath():
		return wrapperIn(v.FieldByName("remote")) // as given to NewKVFromKVClient and its like
	case pkg == reflect.TypeFor[pb.WatchClient]().PkgPath(), strings.HasPrefix(pkg, reflect.TypeFor[Client]().PkgPath()+"/"):
		return nil
	}
	return service.Elem().Type()
}

// checkClients applies checkClient to the clients in cfg.
func (cfg *Config) checkClients() error {
	for _, m := range cfg.Members {
		if err := checkClient(m.Name, m.Client); err != nil {
			return err
		}
	}
	return checkClient("", cfg.Coordinator)
}

// dialChecked calls Config.Dial, and applies checkClient to its result.
func (cfg *Config) dialChecked(ctx context.Context, name string, endpoints []string) (*clientv3.Client, error) {
	cli, err := cfg.Dial(ctx, MemberInfo{Name: name, Endpoints: slices.Clone(endpoints)})
	if err != nil || cli == nil {
		return cli, err
	}
	if err := checkClient(name, cli); err != nil {
		_ = cli.Close()
		return nil, err
	}
	return cli, nil
}
