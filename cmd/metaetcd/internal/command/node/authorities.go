package node

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"go.uber.org/zap"
)

// authorityKey matches the files in which `metaetcd certificates` keeps the keys of authorities that are trusted.
var authorityKey = regexp.MustCompile(`^(clusters|users)(\.next|\.old)?\.key$`)

// warnOfAuthorityKeys logs the keys of authorities that have come to this host with its other files.
func (s *site) warnOfAuthorityKeys(config string, lg *zap.Logger) {
	near := []string{config}
	for _, c := range s.own() {
		if c.Cert != "" {
			near = append(near, c.Cert)
		}
	}
	if keys := authorityKeysNear(near); len(keys) > 0 {
		lg.Warn("this host has the key of a certificate authority, with which a thief can pose as any server or user; "+
			"keep one copy offline, and delete the others", zap.Strings("files", keys))
	}
}

// authorityKeysNear returns the keys in directories such as pki/authorities and
// pki-authorities that are in the same directory as one of the files, or in any
// directory above.
func authorityKeysNear(files []string) (keys []string) {
	for _, path := range files {
		path, _ = filepath.Abs(path)
		for ; path != filepath.Dir(path); path = filepath.Dir(path) {
			for _, dir := range entriesOf(filepath.Dir(path)) {
				if !strings.HasSuffix(dir, "authorities") {
					continue
				}
				for _, file := range entriesOf(dir) {
					if authorityKey.MatchString(filepath.Base(file)) {
						keys = append(keys, file)
					}
				}
			}
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(keys)))
}

// entriesOf returns the paths in a directory, if it can be read.
func entriesOf(dir string) (paths []string) {
	entries, _ := os.ReadDir(dir)
	for _, entry := range entries {
		paths = append(paths, filepath.Join(dir, entry.Name()))
	}
	return paths
}
