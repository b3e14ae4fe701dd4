package server

import (
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strings"

	"go.etcd.io/etcd/pkg/v3/httputil"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver"
)

// guardAgainstPages refuses the requests of web pages that --cors does not name.
//
// CORS headers alone only hide responses: a browser sends a POST or opens a
// websocket for any page. But it names the page in the Origin header of both, and
// the gateway accepts nothing else.
func (o *Options) guardAgainstPages(next http.Handler) http.Handler {
	origins, hosts := setOf(o.cors), setOf(o.hosts)
	// etcd takes an empty set to allow everything.
	access := &etcdserver.AccessController{CORS: origins, HostWhitelist: hosts}
	if len(origins) > 0 {
		next = embed.WrapCORS(origins, next)
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if host := httputil.GetHostname(r); r.TLS == nil && !access.IsHostWhitelisted(host) {
			http.Error(w, fmt.Sprintf("the host %q is not in --host-whitelist", host), http.StatusMisdirectedRequest)
			return
		}
		origin := r.Header.Get("Origin")
		named := len(origins) > 0 && access.OriginAllowed(origin)
		if origin != "" && !named && !isOwnOrigin(r, origin, hosts) {
			http.Error(w, fmt.Sprintf("the origin %q is not in --cors", origin), http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// isOwnOrigin reports whether origin is the server itself, which many websocket
// libraries send. The owner of a page can point the page's name at the server (DNS
// rebinding), so a name counts only if a certificate or the whitelist vouches for it.
func isOwnOrigin(r *http.Request, origin string, whitelist map[string]struct{}) bool {
	page, err := url.Parse(origin)
	if err != nil || !strings.EqualFold(page.Host, r.Host) {
		return false
	}
	if r.TLS != nil {
		return page.Scheme != "http" || page.Port() != "" // http://NAME is another port
	}
	name := page.Hostname()
	_, whitelisted := whitelist[name]
	return whitelisted || name == "localhost" || net.ParseIP(name) != nil
}

func setOf(list []string) map[string]struct{} {
	set := map[string]struct{}{}
	for _, item := range trimmed(list) {
		set[item] = struct{}{}
	}
	return set
}
