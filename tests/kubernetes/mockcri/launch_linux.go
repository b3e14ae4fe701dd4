package mockcri

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	cri "k8s.io/cri-api/pkg/apis/runtime/v1"
)

// enter builds a container's root directory in its own mount namespace, and
// runs the command there. Its arguments are: the host name, resolv.conf, the
// root's mode, triples of source, target and mode, "--", and those of chroot.
const enter = `
root=/mnt
hostname "$1"
mount -t tmpfs -o mode=755 root $root
mkdir $root/etc $root/proc $root/tmp
chmod 1777 $root/tmp
printf %s "$2" >$root/etc/resolv.conf
mount -t proc proc $root/proc
mode=$3
shift 3
while [ "$1" != -- ]; do
	if [ -d "$1" ]; then mkdir -p "$root$2"; elif [ ! -e "$root$2" ]; then mkdir -p "$root${2%/*}"; : >"$root$2"; fi
	mount --rbind "$1" "$root$2"
	[ "$3" = rw ] || mount -o remount,bind,ro "$root$2"
	shift 3
done
shift
mount -o remount,bind,$mode $root
exec chroot "$@"
`

func mode(readOnly bool) string {
	if readOnly {
		return "ro"
	}
	return "rw"
}

// launch starts a container's process, which is process 1 of its namespace.
func (r *Runtime) launch(c *container) (*exec.Cmd, error) {
	image, _, _ := strings.Cut(c.config.Image.Image, ":")
	program := r.cfg.Images[image]
	if program == "" {
		return nil, fmt.Errorf("no program stands in for the image %s", image)
	}
	command := c.config.Command
	if len(command) == 0 {
		command = []string{filepath.Base(program)}
	}
	security, pod := c.config.GetLinux().GetSecurityContext(), c.pod.config
	argv := []string{
		"--net=" + c.pod.network.Netns, "sh", "-ec", enter, "sh",
		cmp.Or(pod.Hostname, r.cfg.Name), resolvConf(pod.DnsConfig), mode(security.GetReadonlyRootfs()),
		program, "/programs/" + command[0], "ro", "/dev/null", "/dev/null", "rw", "/usr/bin/env", "/bin/env", "ro",
	}
	for _, libraries := range []string{"/lib", "/lib64", "/usr/lib"} {
		if _, err := os.Stat(libraries); err == nil {
			argv = append(argv, libraries, libraries, "ro")
		}
	}
	parentsFirst := func(a, b *cri.Mount) int { return cmp.Compare(a.ContainerPath, b.ContainerPath) }
	for _, m := range slices.SortedFunc(slices.Values(c.config.Mounts), parentsFirst) {
		argv = append(argv, filepath.Join(r.cfg.Root, m.HostPath), m.ContainerPath, mode(m.Readonly))
	}
	var groups []string
	for _, group := range security.GetSupplementalGroups() {
		groups = append(groups, fmt.Sprint("+", group))
	}
	argv = append(argv, "--", fmt.Sprintf("--userspec=+%d:+%d", security.GetRunAsUser().GetValue(), security.GetRunAsGroup().GetValue()),
		"--groups="+strings.Join(groups, ","), "/mnt", "/bin/env", "-i", "PATH=/programs",
		"GODEBUG=netdns=go") // as in an image without a C library
	for _, variable := range c.config.Envs {
		argv = append(argv, fmt.Sprintf("%s=%s", variable.Key, variable.Value))
	}

	log, err := os.OpenFile(filepath.Join(r.cfg.Logs, pod.Metadata.Name+".log"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return nil, err
	}
	defer func() { _ = log.Close() }()
	cmd := exec.Command("nsenter", slices.Concat(argv, command, c.config.Args)...)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWPID | syscall.CLONE_NEWUTS, Unshareflags: syscall.CLONE_NEWNS}
	return cmd, cmd.Start()
}

func resolvConf(dns *cri.DNSConfig) string {
	var text strings.Builder
	for _, server := range dns.GetServers() {
		fmt.Fprintln(&text, "nameserver", server)
	}
	fmt.Fprintln(&text, "search", strings.Join(dns.GetSearches(), " "))
	fmt.Fprintln(&text, "options", strings.Join(dns.GetOptions(), " "))
	return text.String()
}
