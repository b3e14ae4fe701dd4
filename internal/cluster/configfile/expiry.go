package configfile

import "slices"

// CertificateFiles returns the paths of the certificates and authorities that
// the clusters' clients use, each once.
func (f *File) CertificateFiles() []string {
	clusters, _ := f.clusters() // Check reports the error
	var paths []string
	for _, c := range clusters {
		paths = append(paths, c.CACert, c.Cert)
	}
	slices.Sort(paths)
	return slices.DeleteFunc(slices.Compact(paths), func(path string) bool { return path == "" })
}
